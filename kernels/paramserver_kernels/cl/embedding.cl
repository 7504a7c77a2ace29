/* Embedding lookup and its gradient. IDs are integers stored as floats. */

static inline bool is_row(float id, int rows)
{
  return id >= 0 && id < rows && id == floor(id);
}

/* An item is one row [n] of out. An invalid ID gives NaN. */
__kernel void embedding(
  const VIEW float *table, const VIEW float *ids, VIEW float *out, int rows, int n, ulong items,
  int per_thread)
{
  EACH_ITEM(item)
  {
    const float id = ids[item];
    const bool valid = is_row(id, rows);
    const __global float *from = table + (ulong)(valid ? id : 0) * n;
    __global float *to = out + item * n;
    int x = 0;
    EACH_16(x, n) STORE16(to + x, valid ? LOAD16(from + x) : (float16)NAN);
    for (; x < n; x++) to[x] = valid ? from[x] : NAN;
  }
}

/* Each row of out[rows, n] is the sum, in input order, of grad_output over the occurrences of its ID.
 * Every element has one owner, which clears it and then adds to it, so no float atomics are needed.
 * ops/embedding.py describes the items. */
GROUP_KERNEL void embedding_gradient(
  const VIEW float *grad_output, const VIEW float *ids, VIEW float *out, int count, int rows, int n,
  ulong items, int per_thread)
{
#if GPU
  /* A work-group owns GROUP_SIZE columns of every GROUP_SIZE-th row. Interleaving the rows spreads
   * the frequent IDs, which tend to be neighbors. Each work-item tests one ID at a time, and sets its
   * bit in `owned` if the group owns that row. The bits are then visited in input order. */
  __local uint owned[GROUP_SIZE / 32];
  if (get_group_id(0) >= items) return;
  const int lane = get_local_id(0), parts = min(rows, GROUP_SIZE), part = get_group_id(0) % parts;
  const int column = get_group_id(0) / parts * GROUP_SIZE + lane;
  for (int row = part; column < n && row < rows; row += parts) out[(ulong)row * n + column] = 0;
  for (int start = 0; start < count; start += GROUP_SIZE) {
    if (lane < GROUP_SIZE / 32) owned[lane] = 0;
    barrier(CLK_LOCAL_MEM_FENCE);
    const float id = lane < count - start ? ids[start + lane] : -1;
    if (is_row(id, rows) && (int)id % GROUP_SIZE == part)
      atomic_or(&owned[lane / 32], 0x80000000u >> lane % 32);
    barrier(CLK_LOCAL_MEM_FENCE);
    for (int word = 0; column < n && word < GROUP_SIZE / 32; word++)
      for (uint bits = owned[word]; bits; bits ^= 0x80000000u >> clz(bits)) {
        const int i = start + 32 * word + clz(bits);
        out[(ulong)ids[i] * n + column] += grad_output[(ulong)i * n + column];
      }
    barrier(CLK_LOCAL_MEM_FENCE);
  }
#else
  /* A work-item owns consecutive rows, in proportion to its share of the items. */
  const ulong first = get_global_id(0) * (ulong)per_thread;
  if (first >= items) return;
  const int low = first * rows / items, high = min(first + per_thread, items) * rows / items;
  const ulong end = (ulong)high * n;
  ulong at = (ulong)low * n;
  EACH_16(at, end) STORE16(out + at, (float16)0);
  for (; at < end; at++) out[at] = 0;
  for (int i = 0; i < count; i++) {
    if (ids[i] < low || !is_row(ids[i], high)) continue;
    const __global float *from = grad_output + (ulong)i * n;
    __global float *to = out + (ulong)ids[i] * n;
    int x = 0;
    EACH_16(x, n) STORE16(to + x, LOAD16(to + x) + LOAD16(from + x));
    for (; x < n; x++) to[x] += from[x];
  }
#endif
}
