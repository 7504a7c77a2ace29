/* Rows of a table by their ids, whole numbers as floats, and the gradient by the table. */

/* An item is a row [n] of out; an id that is no row's number gives NaN. */
__kernel void embedding(
  const __global float *table, ulong table_at, const __global float *ids, ulong ids_at,
  __global float *out, ulong out_at, int rows, int n, ulong items, int share)
{
  EACH_ITEM(item)
  {
    const float id = ids[ids_at + item];
    const bool known = id >= 0 && id < rows && id == floor(id);
    const __global float *from = table + table_at + (ulong)(known ? id : 0) * n;
    __global float *to = out + out_at + item * n;
    int x = 0;
    EACH_16(x, n) STORE16(to + x, known ? LOAD16(from + x) : (float16)NAN);
    for (; x < n; x++) to[x] = known ? from[x] : NAN;
  }
}

/* An item is an element of the table [items / n, n]: the sum of delta's elements whose id is its row, in
 * their order. On a CPU a work-item has whole rows and goes over the ids once for all of them. */
__kernel void embedding_gradient(
  const __global float *delta, ulong delta_at, const __global float *ids, ulong ids_at,
  __global float *out, ulong out_at, int count, int n, ulong items, int share)
{
  delta += delta_at;
  ids += ids_at;
  out += out_at;
#if LANES == 16
  const ulong whole = ((ulong)share + n - 1) / n * n, first = get_global_id(0) * whole;
  const ulong end = min(first + whole, items);
  if (first >= end) return;
  ulong at = first;
  EACH_16(at, end) STORE16(out + at, (float16)0);
  for (; at < end; at++) out[at] = 0;
  const float low = first / n, high = end / n;
  for (int i = 0; i < count; i++) {
    if (!(ids[i] >= low && ids[i] < high && ids[i] == floor(ids[i]))) continue;
    const __global float *from = delta + (ulong)i * n;
    __global float *to = out + (ulong)ids[i] * n;
    int x = 0;
    EACH_16(x, n) STORE16(to + x, LOAD16(to + x) + LOAD16(from + x));
    for (; x < n; x++) to[x] += from[x];
  }
#else
  const ulong item = get_global_id(0);
  if (item >= items) return;
  const float row = item / n;
  float sum = 0;
  for (int i = 0; i < count; i++)
    if (ids[i] == row) sum += delta[(ulong)i * n + item % n];
  out[item] = sum;
#endif
}
