/* The arguments of every product: five arrays, and all numbers as one vector, since a launch costs more
 * with each argument. `paramserver_kernels.opencl.gemm` gives the numbers' order. `bias` is read, or receives the
 * sums of b's columns.
 */

#define ARGUMENTS                                                                                  \
  const __global float *a, const __global float *b, __global float *out,                           \
    __global float *bias, const __global float *y, long16 numbers

/* Where the arrays begin, then the shape and the epilogue. */
#define UNPACK_ARGUMENTS                                                                           \
  a += numbers.s0;                                                                                 \
  b += numbers.s1;                                                                                 \
  out += numbers.s2;                                                                               \
  const int has_bias = numbers.s5 & 1, summed = numbers.s5 >> 1 & 1;                               \
  const int activation = numbers.s6, derivative = numbers.s7;                                      \
  const int m = numbers.s8, n = numbers.s9, k = numbers.sa;                                        \
  if (has_bias || summed) bias += numbers.s3;                                                      \
  if (derivative) y += numbers.s4;
