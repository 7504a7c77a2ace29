/* Layers that read lists of ids; see ops/sparse.py.
 *
 * Example b has the entries indptr[b] to indptr[b + 1]. Entry j is values[j] times the row
 * indices[j] of `table`, which holds the rows[0] distinct rows of the minibatch.
 *
 * In a gradient kernel, item p owns the rows whose index is p modulo `items`, a power of two. It
 * scans all entries in order, so a row's sum needs neither atomics nor a sort. On a GPU, a team
 * shares the item (see team.cl). Column c of each row belongs to member c % TEAM alone, from its
 * zeroing to its last addition, so the members need no barrier.
 */

static inline void zero_own_rows(__global float *table, int rows, int n, int part, int parts)
{
  if (!GPU && parts == 1) {
    ulong at = 0;
    const ulong end = (ulong)rows * n;
    EACH_16(at, end) STORE16(table + at, (float16)0);
    for (; at < end; at++) table[at] = 0;
    return;
  }
  for (int row = part; row < rows; row += parts)
    EACH_SHARE(x, n) table[(ulong)row * n + x] = 0;
}

/* to += factor * from, for this member's share of the columns. */
static inline void add_scaled(__global float *to, const __global float *from, float factor, int n)
{
  int x = MEMBER;
  for (; !GPU && x + 8 <= n; x += 8) STORE8(to + x, LOAD8(to + x) + factor * LOAD8(from + x));
  for (; x < n; x += TEAM) to[x] += factor * from[x];
}

static inline float sum_8(float8 v)
{
  const float4 four = v.lo + v.hi;
  return (four.x + four.y) + (four.z + four.w);
}

/* An item is one example. A row is `units` weights, then `units` vectors of `rank` factors. The
 * first `pad` outputs are 0. Only member u % TEAM accesses the output of unit u. */
GROUP_KERNEL void embedding_bag(
  const VIEW int *indptr, const VIEW int *indices, const VIEW float *values, const VIEW int *rows,
  const VIEW float *table, const VIEW float *bias, VIEW float *sums, VIEW float *out, int units,
  int rank, int pad, int mean, int has_bias, ulong items, int per_thread)
{
  const ulong n = (ulong)units * (1 + rank);
  EACH_TEAM_ITEM(item)
  {
    /* The ids of a warm-up launch are not initialized. */
    const int first = items ? indptr[item] : 0, end = items ? indptr[item + 1] : 0;
    const float scale = mean && end > first ? 1.0f / (end - first) : 1.0f;
    __global float *to = out + item * (pad + units) + pad;
    EACH_SHARE(x, pad) to[x - pad] = 0;
    /* A few units would leave most members idle, so they share the entries instead. */
    const int narrow_units = GPU && units < 8 ? units : 0;
    for (int unit = 0; unit < narrow_units; unit++) {
      float sum = 0;
      EACH_SHARE(j, end - first) sum += values[first + j] * table[indices[first + j] * n + unit];
      sum = TEAM_SUM(sum);
      if (MEMBER == unit) to[unit] = scale * sum;
    }
    int x = narrow_units + MEMBER;
    for (; !GPU && x + 8 <= units; x += 8) {
      float8 sum = 0;
      for (int j = first; j < end; j++) sum += values[j] * LOAD8(table + indices[j] * n + x);
      STORE8(to + x, scale * sum);
    }
    for (; x < units; x += TEAM) {
      float sum = 0;
      for (int j = first; j < end; j++) sum += values[j] * table[indices[j] * n + x];
      to[x] = scale * sum;
    }
    if (has_bias) add_scaled(to, bias, 1.0f, units);
    /* Each entry is multiplied by the sum of the earlier ones: unlike the usual difference of
     * squares, this does not cancel. */
    const int factored_units = rank ? units : 0;
    for (int unit = 0; unit < factored_units; unit++) {
      const __global float *factors = table + units + (ulong)unit * rank;
      __global float *saved = sums + (item * units + unit) * rank;
      float total = 0;
      for (x = MEMBER; !GPU && x + 8 <= rank; x += 8) {
        float8 sum = 0, pairs = 0;
        for (int j = first; j < end; j++) {
          const float8 v = values[j] * LOAD8(factors + indices[j] * n + x);
          pairs += sum * v;
          sum += v;
        }
        STORE8(saved + x, sum);
        total += sum_8(pairs);
      }
      for (; x < rank; x += TEAM) {
        float sum = 0, pairs = 0;
        for (int j = first; j < end; j++) {
          const float v = values[j] * factors[indices[j] * n + x];
          pairs += sum * v;
          sum += v;
        }
        saved[x] = sum;
        total += pairs;
      }
      total = TEAM_SUM(total);
      if (MEMBER == unit % TEAM) to[unit] += total;
    }
  }
}

GROUP_KERNEL void embedding_bag_gradient(
  const VIEW int *indptr, const VIEW int *indices, const VIEW float *values, const VIEW int *rows,
  const VIEW float *table, const VIEW float *sums, const VIEW float *grad_output,
  VIEW float *grad_table, VIEW float *grad_bias, int examples, int units, int rank, int pad,
  int mean, int has_bias, ulong items, int per_thread)
{
  const ulong n = (ulong)units * (1 + rank);
  const int mask = items - 1;
  if (!items) return;
  EACH_TEAM_ITEM(item)
  {
    const int part = item;
    const bool sums_bias = has_bias && part == 0;
    zero_own_rows(grad_table, rows[0], n, part, items);
    if (sums_bias) EACH_SHARE(x, units) grad_bias[x] = 0;
    for (int b = 0; b < examples; b++) {
      const int first = indptr[b], end = indptr[b + 1];
      const float scale = mean && end > first ? 1.0f / (end - first) : 1.0f;
      const __global float *from = grad_output + (ulong)b * (pad + units) + pad;
      if (sums_bias) add_scaled(grad_bias, from, 1.0f, units);
      if (!GPU && n == 1) { /* linear and logistic regression */
        const float grad = from[0];
        for (int j = first; j < end; j++)
          if ((indices[j] & mask) == part) grad_table[indices[j]] += scale * values[j] * grad;
        continue;
      }
      for (int j = first; j < end; j++) {
        if ((indices[j] & mask) != part) continue;
        const float value = values[j];
        add_scaled(grad_table + indices[j] * n, from, scale * value, units);
        for (int unit = 0; rank && unit < units; unit++) {
          const ulong column = units + (ulong)unit * rank, at = indices[j] * n + column;
          const __global float *sum = sums + ((ulong)b * units + unit) * rank;
          const float factor = value * from[unit];
          int x = (TEAM + MEMBER - column % TEAM) % TEAM;
          for (; !GPU && x + 8 <= rank; x += 8) {
            const float8 others = LOAD8(sum + x) - value * LOAD8(table + at + x);
            STORE8(grad_table + at + x, LOAD8(grad_table + at + x) + factor * others);
          }
          for (; x < rank; x += TEAM)
            grad_table[at + x] += factor * (sum[x] - value * table[at + x]);
        }
      }
    }
  }
}

/* An item is one example, [length, n]. */
GROUP_KERNEL void sparse_embedding(
  const VIEW int *indptr, const VIEW int *indices, const VIEW float *values, const VIEW int *rows,
  const VIEW float *table, VIEW float *out, int length, int n, ulong items, int per_thread)
{
  if (!items) return; /* The ids of a warm-up launch are not initialized. */
  EACH_TEAM_ITEM(item)
  {
    const int first = indptr[item], used = min(indptr[item + 1] - first, length);
    __global float *to = out + item * length * n;
#if GPU
    EACH_SHARE(at, length * n) {
      const int j = first + at / n;
      to[at] = j < first + used ? values[j] * table[(ulong)indices[j] * n + at % n] : 0;
    }
#else
    for (int j = first; j < first + used; j++, to += n) {
      const __global float *from = table + (ulong)indices[j] * n;
      int x = 0;
      for (; x + 8 <= n; x += 8) STORE8(to + x, values[j] * LOAD8(from + x));
      for (; x < n; x++) to[x] = values[j] * from[x];
    }
    for (ulong x = 0; x < (ulong)(length - used) * n; x++) to[x] = 0;
#endif
  }
}

GROUP_KERNEL void sparse_embedding_gradient(
  const VIEW int *indptr, const VIEW int *indices, const VIEW float *values, const VIEW int *rows,
  const VIEW float *grad_output, VIEW float *grad_table, int examples, int length, int n,
  ulong items, int per_thread)
{
  const int mask = items - 1;
  if (!items) return;
  EACH_TEAM_ITEM(item)
  {
    const int part = item;
    zero_own_rows(grad_table, rows[0], n, part, items);
    for (int b = 0; b < examples; b++) {
      const int first = indptr[b], used = min(indptr[b + 1] - first, length);
      const __global float *from = grad_output + (ulong)b * length * n;
      for (int j = first; j < first + used; j++, from += n)
        if ((indices[j] & mask) == part)
          add_scaled(grad_table + (ulong)indices[j] * n, from, values[j], n);
    }
  }
}

/* An item is one example, [fields, units, rank]. The first `pad` outputs are 0. */
GROUP_KERNEL void interactions(
  const VIEW float *in, VIEW float *out, int fields, int units, int rank, int pad, ulong items,
  int per_thread)
{
  const ulong n = (ulong)units * rank;
  EACH_TEAM_ITEM(item)
  {
    __global float *to = out + item * (pad + units) + pad;
    EACH_SHARE(x, pad) to[x - pad] = 0;
    for (int unit = 0; unit < units; unit++) {
      const __global float *from = in + item * fields * n + (ulong)unit * rank;
      float total = 0;
      int x = MEMBER;
      for (; !GPU && x + 8 <= rank; x += 8) {
        float8 sum = 0, pairs = 0;
        for (int field = 0; field < fields; field++) {
          const float8 v = LOAD8(from + field * n + x);
          pairs += sum * v;
          sum += v;
        }
        total += sum_8(pairs);
      }
      for (; x < rank; x += TEAM) {
        float sum = 0;
        for (int field = 0; field < fields; field++) {
          total += sum * from[field * n + x];
          sum += from[field * n + x];
        }
      }
      total = TEAM_SUM(total);
      if (MEMBER == 0) to[unit] = total;
    }
  }
}

GROUP_KERNEL void interactions_gradient(
  const VIEW float *in, const VIEW float *grad_output, VIEW float *out, int fields, int units,
  int rank, int pad, ulong items, int per_thread)
{
  const ulong n = (ulong)units * rank;
  EACH_TEAM_ITEM(item)
  {
    for (int unit = 0; unit < units; unit++) {
      const float grad = grad_output[item * (pad + units) + pad + unit];
      const ulong start = item * fields * n + (ulong)unit * rank;
      const __global float *from = in + start;
      __global float *to = out + start;
      int x = MEMBER;
      for (; !GPU && x + 8 <= rank; x += 8) {
        float8 sum = 0;
        for (int field = 0; field < fields; field++) sum += LOAD8(from + field * n + x);
        for (int field = 0; field < fields; field++)
          STORE8(to + field * n + x, grad * (sum - LOAD8(from + field * n + x)));
      }
      for (; x < rank; x += TEAM) {
        float sum = 0;
        for (int field = 0; field < fields; field++) sum += from[field * n + x];
        for (int field = 0; field < fields; field++)
          to[field * n + x] = grad * (sum - from[field * n + x]);
      }
    }
  }
}
