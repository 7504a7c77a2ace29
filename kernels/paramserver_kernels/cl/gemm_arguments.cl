/* The arguments of every GEMM kernel: five arrays, and all scalars packed into one vector because
 * each argument adds launch overhead. opencl/gemm.py defines their order. `bias` is either read or
 * receives the column sums of b. */

/* Clang prints a warning for a kernel's argument that is a vector wider than the CPU's. */
typedef struct { long16 values; } Scalars;

#define ARGUMENTS                                                                                  \
  const __global float *a, const __global float *b, __global float *out,                           \
    __global float *bias, const __global float *y, Scalars wrapped

/* The array offsets, the epilogue and the shape. */
#define UNPACK_ARGUMENTS                                                                           \
  const long16 scalars = wrapped.values;                                                           \
  a += scalars.s0;                                                                                 \
  b += scalars.s1;                                                                                 \
  out += scalars.s2;                                                                               \
  const int has_bias = scalars.s5 & 1, has_column_sums = scalars.s5 >> 1 & 1;                      \
  const int activation = scalars.s6, derivative = scalars.s7;                                      \
  const int m = scalars.s8, n = scalars.s9, k = scalars.sa;                                        \
  if (has_bias || has_column_sums) bias += scalars.s3;                                             \
  if (derivative) y += scalars.s4;
