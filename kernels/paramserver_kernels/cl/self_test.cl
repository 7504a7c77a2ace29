/* A small kernel that tests a device's compiler, linker, vectors, built-in functions, local memory
 * and barriers.
 *
 * y[i] = tanh(x[i]) * 2 + exp(x[i ^ 1]), reading the neighbor's value through local memory. The
 * last 16 values of y are computed as one vector.
 */

#define GROUP 8

__kernel __attribute__((reqd_work_group_size(GROUP, 1, 1)))
void self_test(const __global float *x, __global float *y, int size)
{
  __local float neighbors[GROUP];
  const int item = get_local_id(0), at = get_global_id(0);
  neighbors[item] = x[at];
  barrier(CLK_LOCAL_MEM_FENCE);
  y[at] = TANH_1(x[at]) * 2 + EXP_1(neighbors[item ^ 1]);
  if (at != 0) return;
  const float16 vector = LOAD16(x + size);
  float16 swapped;
  swapped.even = vector.odd;
  swapped.odd = vector.even;
  STORE16(y + size, APPLY_16(tanh, vector) * 2 + APPLY_16(exp, swapped));
}
