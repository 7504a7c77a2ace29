/* A copy between two strided views, optionally summing over further axes of the source.
 *
 * An item is one element of the six copied axes, whose sizes are n0 to n5. The source's strides are
 * a0 to a5 and the destination's b0 to b5. The summed axes have sizes m0 to m2 and strides s0 to s2.
 */

__kernel void strided_copy(
  const VIEW float *x, VIEW float *out, ulong x_start, ulong out_start, int n0, int n1, int n2,
  int n3, int n4, int n5, int a0, int a1, int a2, int a3, int a4, int a5, int b0, int b1, int b2,
  int b3, int b4, int b5, int m0, int m1, int m2, int s0, int s1, int s2, ulong items,
  int per_thread)
{
  ulong item = get_global_id(0) * (ulong)per_thread;
  const ulong end = min(item + per_thread, items);
  const int sizes[5] = {n0, n1, n2, n3, n4};
  const int from_strides[5] = {a0, a1, a2, a3, a4}, to_strides[5] = {b0, b1, b2, b3, b4};
  const bool is_copy = m0 == 1 && m1 == 1 && m2 == 1;
  /* One run along the last axis at a time, so that the divisions are rare on a CPU. */
  while (item < end) {
    const long first = item % n5, count = min((ulong)(n5 - first), end - item);
    long from = x_start + first * a5, to = out_start + first * b5;
    ulong rest = item / n5;
    for (int axis = 4; axis >= 0 && rest; axis--) {
      const long index = rest % sizes[axis];
      rest /= sizes[axis];
      from += index * from_strides[axis];
      to += index * to_strides[axis];
    }
    if (is_copy) {
      for (long i = 0; i < count; i++) out[to + i * b5] = x[from + i * a5];
    } else {
      for (long i = 0; i < count; i++) {
        float sum = 0;
        for (long j = 0; j < m0; j++)
          for (long k = 0; k < m1; k++)
            for (long l = 0; l < m2; l++) sum += x[from + i * a5 + j * s0 + k * s1 + l * s2];
        out[to + i * b5] = sum;
      }
    }
    item += count;
  }
}
