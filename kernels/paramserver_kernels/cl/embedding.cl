/* Embedding lookup and its gradient. IDs are integers stored as floats. */

/* An item is one row [n] of out. An invalid ID gives NaN. */
__kernel void embedding(
  const __global float *table, ulong table_off, const __global float *ids, ulong ids_off,
  __global float *out, ulong out_off, int rows, int n, ulong items, int per_thread)
{
  EACH_ITEM(item)
  {
    const float id = ids[ids_off + item];
    const bool valid = id >= 0 && id < rows && id == floor(id);
    const __global float *from = table + table_off + (ulong)(valid ? id : 0) * n;
    __global float *to = out + out_off + item * n;
    int x = 0;
    EACH_16(x, n) STORE16(to + x, valid ? LOAD16(from + x) : (float16)NAN);
    for (; x < n; x++) to[x] = valid ? from[x] : NAN;
  }
}

/* An item is one element of the table [items / n, n]: the sum, in input order, of grad_output over
 * the occurrences of its row's ID. On a CPU a work-item owns whole rows and scans the IDs only
 * once. */
__kernel void embedding_gradient(
  const __global float *grad_output, ulong grad_output_off, const __global float *ids,
  ulong ids_off, __global float *out, ulong out_off, int count, int n, ulong items, int per_thread)
{
  grad_output += grad_output_off;
  ids += ids_off;
  out += out_off;
#if LANES == 16
  const ulong span = ((ulong)per_thread + n - 1) / n * n, first = get_global_id(0) * span;
  const ulong end = min(first + span, items);
  if (first >= end) return;
  ulong at = first;
  EACH_16(at, end) STORE16(out + at, (float16)0);
  for (; at < end; at++) out[at] = 0;
  const float low = first / n, high = end / n;
  for (int i = 0; i < count; i++) {
    if (!(ids[i] >= low && ids[i] < high && ids[i] == floor(ids[i]))) continue;
    const __global float *from = grad_output + (ulong)i * n;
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
    if (ids[i] == row) sum += grad_output[(ulong)i * n + item % n];
  out[item] = sum;
#endif
}
