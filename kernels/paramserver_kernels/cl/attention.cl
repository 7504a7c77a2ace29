/* Scaled dot-product attention and its gradient, for each head of qkv[batch,steps,3 heads width].
 *
 * An item is a position of a head, and each head has a multiple of TILE of them. The forward pass keeps
 * the logarithm of each query's sum of exponentials. The gradient computes the probabilities again from
 * it, so that no array has steps^2 elements (Dao et al. 2022, "FlashAttention"). Position r looks at the
 * positions c whose mask is not 0; if `causal`, only at c <= r.
 */

#define TILE 64

/* The head of an item: its queries, keys and values, with `stride` from a position to the next; `corner`
 * is its start in an array [batch,steps,heads width], where `outer` is that distance. */
#define HEAD                                                                                       \
  const int head = item / places % heads, batch = item / places / heads;                           \
  const int stride = 3 * heads * width, outer = heads * width;                                     \
  const size_t corner = (size_t)batch * steps * outer + head * width;                              \
  const __global float *q = qkv + qkv_at + (size_t)batch * steps * stride + head * width;          \
  const __global float *k = q + outer, *v = k + outer;                                             \
  const __global float *seen = masked ? mask + mask_at + (size_t)batch * steps : 0;                \
  const size_t row_of_sums = sums_at + ((size_t)batch * heads + head) * steps;

#if LANES == 16

/* Blocks of queries and of keys meet as tiles [TILE][TILE] in private memory; wider heads are taken by
 * parts. Scores lie transposed, [key][query]: the lanes of a vector are queries, so that a softmax adds up
 * no lanes. */

#ifdef __AVX512F__
#define ROWS 8
#define EACH_ROW(X) X(0) X(1) X(2) X(3) X(4) X(5) X(6) X(7)
#else
#define ROWS 4
#define EACH_ROW(X) X(0) X(1) X(2) X(3)
#endif

#define AT(tile, row, column) (*(float16 *)((tile) + (row) * TILE + (column)))
#define NEW_TILE(name) float name[TILE * TILE] __attribute__((aligned(64)))

/* Where queries and keys are of one block and `causal`, a product can leave out about half: the rows
 * (keys) after a column (query), or the depths before or after a row. */
#define WHOLE 0
#define ROWS_TO_COLUMN 1
#define DEPTHS_TO_ROW 2
#define DEPTHS_FROM_ROW 3

/* out[rows][columns] = a b, or out + a b with `add`; a's elements are at i * row + depth * step. */
static inline __attribute__((always_inline)) void multiply(
  const float *a, const int row, const int step, const float *b, float *out, int rows, int columns,
  int depths, int part, bool add)
{
  for (int x = 0; x < columns; x += 16) {
    const int end = part == ROWS_TO_COLUMN ? min(rows, x + 16) : rows;
    for (int i = 0; i < end; i += ROWS) {
      const int first = part == DEPTHS_FROM_ROW ? i : 0;
      const int last = part == DEPTHS_TO_ROW ? min(depths, i + ROWS) : depths;
#define START(n) float16 sum##n = add ? AT(out, i + n, x) : (float16)0;
      EACH_ROW(START)
      const float *from = a + i * row + first * step;
      for (int depth = first; depth < last; depth++, from += step) {
        const float16 right = AT(b, depth, x);
#define ADD(n) sum##n += from[n * row] * right;
        EACH_ROW(ADD)
      }
#define KEEP(n) AT(out, i + n, x) = sum##n;
      EACH_ROW(KEEP)
    }
  }
}

/* Copy to a tile, times a factor; the last vector is filled up with zeros. */
static inline void take(
  const __global float *from, int stride, int rows, int columns, float factor, float *tile)
{
  for (int i = 0; i < rows; i++, from += stride)
    for (int x = 0; x < columns; x += 16) AT(tile, i, x) = load_some(from + x, columns - x) * factor;
}

static inline void take_transposed(
  const __global float *from, int stride, int rows, int columns, float *tile)
{
  for (int i = 0; i < rows; i += 16)
    for (int x = 0; x < columns; x += 16) {
      float16 block[16];
      for (int j = 0; j < 16; j++)
        block[j] = i + j < rows ? load_some(from + (i + j) * stride + x, columns - x) : (float16)0;
      transpose16(block);
      for (int j = 0; j < 16; j++) AT(tile, x + j, i) = block[j];
    }
}

/* Store a tile, or add it to what is there. */
static inline void give(
  const float *tile, __global float *to, int stride, int rows, int columns, bool add)
{
  for (int i = 0; i < rows; i++, to += stride)
    for (int x = 0; x < columns; x += 16) {
      const float16 value = AT(tile, i, x);
      store_some(to + x, add ? load_some(to + x, columns - x) + value : value, columns - x);
    }
}

/* Set the scores of keys that a query does not look at to -infinity. */
static inline void hide(
  float *scores, const __global float *seen, int keys, int queries, bool diagonal)
{
  const int16 lane = (int16)(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15);
  if (diagonal)
    for (int c = 0; c < keys; c++) {
      const int x = c / 16 * 16;
      AT(scores, c, x) = lane + x < c ? (float16)-INFINITY : AT(scores, c, x);
    }
  for (int c = 0; seen && c < keys; c++)
    for (int x = 0; seen[c] == 0 && x < queries; x += 16) AT(scores, c, x) = -INFINITY;
}

/* Each step of a softmax over blocks of keys multiplies what the blocks before gave by `factors`. */
static inline void add_block(
  float *scores, int keys, int queries, bool diagonal, float *highest, float *totals, float *factors)
{
  for (int x = 0; x < queries; x += 16) {
    const int end = diagonal ? min(keys, x + 16) : keys;
    const float16 before = AT(highest, 0, x);
    float16 most = before, total = 0;
    for (int c = 0; c < end; c++) most = AT(scores, c, x) > most ? AT(scores, c, x) : most;
    for (int c = 0; c < end; c++) {
      const float16 e = EXP_16(AT(scores, c, x) - most);
      AT(scores, c, x) = e;
      total += e;
    }
    const float16 factor = EXP_16(before - most);
    AT(highest, 0, x) = most;
    AT(factors, 0, x) = factor;
    AT(totals, 0, x) = AT(totals, 0, x) * factor + total;
  }
}

static inline void scale_rows(
  __global float *to, int stride, int rows, int columns, const float *factors)
{
  for (int i = 0; i < rows; i++, to += stride)
    for (int x = 0; x < columns; x += 16)
      store_some(to + x, load_some(to + x, columns - x) * factors[i], columns - x);
}

__kernel void attention(
  const __global float *qkv, ulong qkv_at, const __global float *mask, ulong mask_at,
  __global float *out, ulong out_at, __global float *sums, ulong sums_at, int steps, int heads,
  int width, int causal, int masked, float scale, ulong items, int share)
{
  NEW_TILE(queries);
  NEW_TILE(keys);
  NEW_TILE(scores);
  NEW_TILE(result);
  const ulong places = ((ulong)steps + TILE - 1) / TILE * TILE;
  const ulong whole = ((ulong)share + TILE - 1) / TILE * TILE, start = get_global_id(0) * whole;
  for (ulong item = start; item < min(start + whole, items); item += TILE) {
    HEAD
    const int r = item % places, rows = min(TILE, steps - r);
    __global float *to = out + out_at + corner + (size_t)r * outer;
    float highest[TILE] __attribute__((aligned(64))), totals[TILE] __attribute__((aligned(64)));
    float factors[TILE] __attribute__((aligned(64)));
    for (int x = 0; x < TILE; x++) {
      highest[x] = -FLT_MAX;
      totals[x] = 0;
    }
    for (int c = 0; c < (causal ? r + 1 : steps); c += TILE) {
      const int count = min(TILE, steps - c);
      const bool diagonal = causal && c == r;
      for (int d = 0; d < width; d += TILE) {
        const int part = min(TILE, width - d);
        if (c == 0 || width > TILE)
          take_transposed(q + (size_t)r * stride + d, stride, rows, part, queries);
        take(k + (size_t)c * stride + d, stride, count, part, scale, keys);
        multiply(keys, TILE, 1, queries, scores, count, rows, part,
                 diagonal ? ROWS_TO_COLUMN : WHOLE, d > 0);
      }
      hide(scores, seen ? seen + c : 0, count, rows, diagonal);
      add_block(scores, count, rows, diagonal, highest, totals, factors);
      if (c > 0) scale_rows(to, outer, rows, width, factors);
      for (int d = 0; d < width; d += TILE) {
        const int part = min(TILE, width - d);
        take(v + (size_t)c * stride + d, stride, count, part, 1, keys);
        multiply(scores, 1, TILE, keys, result, rows, part, count,
                 diagonal ? DEPTHS_TO_ROW : WHOLE, false);
        give(result, to + d, outer, rows, part, c > 0);
      }
    }
    for (int x = 0; x < rows; x += 16) {
      const float16 total = AT(totals, 0, x);
      const float16 sum = AT(highest, 0, x) + IN_16(log, total);
      AT(factors, 0, x) = total == 0 ? (float16)0 : 1 / total;
      store_some(sums + row_of_sums + r + x, total == 0 ? (float16)INFINITY : sum, rows - x);
    }
    scale_rows(to, outer, rows, width, factors);
  }
}

__kernel void attention_gradient(
  const __global float *delta, ulong delta_at, const __global float *qkv, ulong qkv_at,
  const __global float *mask, ulong mask_at, const __global float *out, ulong out_at,
  const __global float *sums, ulong sums_at, __global float *by, ulong by_at, int steps, int heads,
  int width, int causal, int masked, float scale, ulong items, int share)
{
  NEW_TILE(queries);
  NEW_TILE(queries_across);
  NEW_TILE(deltas);
  NEW_TILE(deltas_across);
  NEW_TILE(keys);
  NEW_TILE(values);
  NEW_TILE(chances);
  NEW_TILE(slopes);
  NEW_TILE(result);
  const ulong places = ((ulong)steps + TILE - 1) / TILE * TILE;
  const ulong whole = ((ulong)share + places - 1) / places * places, start = get_global_id(0) * whole;
  for (ulong item = start; item < min(start + whole, items); item += places) {
    HEAD
    __global float *by_q = by + by_at + (q - qkv - qkv_at), *by_k = by_q + outer, *by_v = by_k + outer;
    for (int r = 0; r < steps; r += TILE) {
      const int rows = min(TILE, steps - r);
      const __global float *given = delta + delta_at + corner + (size_t)r * outer;
      const __global float *found = out + out_at + corner + (size_t)r * outer;
      const __global float *asked = q + (size_t)r * stride;
      float drifts[TILE] __attribute__((aligned(64)));
      for (int i = 0; i < rows; i++) {
        float16 drift = 0;
        for (int d = 0; d < width; d += 16)
          drift += load_some(given + (size_t)i * outer + d, width - d) *
                   load_some(found + (size_t)i * outer + d, width - d);
        drifts[i] = sum_16(drift);
      }
      for (int c = 0; c < (causal ? r + 1 : steps); c += TILE) {
        const int count = min(TILE, steps - c);
        const bool diagonal = causal && c == r, fresh = c == 0 || width > TILE;
        const size_t here = (size_t)c * stride;
        for (int d = 0; d < width; d += TILE) {
          const int part = min(TILE, width - d), rows_only = diagonal ? ROWS_TO_COLUMN : WHOLE;
          if (fresh) take_transposed(asked + d, stride, rows, part, queries_across);
          if (fresh) take_transposed(given + d, outer, rows, part, deltas_across);
          take(k + here + d, stride, count, part, scale, keys);
          take(v + here + d, stride, count, part, 1, values);
          multiply(keys, TILE, 1, queries_across, chances, count, rows, part, rows_only, d > 0);
          multiply(values, TILE, 1, deltas_across, slopes, count, rows, part, rows_only, d > 0);
        }
        hide(chances, seen ? seen + c : 0, count, rows, diagonal);
        for (int x = 0; x < rows; x += 16) {
          const float16 sum = load_some(sums + row_of_sums + r + x, rows - x);
          const float16 drift = AT(drifts, 0, x);
          const int end = diagonal ? min(count, x + 16) : count;
          for (int i = 0; i < end; i++) {
            const float16 chance = EXP_16(AT(chances, i, x) - sum);
            AT(chances, i, x) = chance;
            AT(slopes, i, x) = chance * (AT(slopes, i, x) - drift);
          }
        }
        for (int d = 0; d < width; d += TILE) {
          const int part = min(TILE, width - d), from_row = diagonal ? DEPTHS_FROM_ROW : WHOLE;
          const bool add = causal ? r > c : r > 0;
          if (fresh) take(asked + d, stride, rows, part, scale, queries);
          if (fresh) take(given + d, outer, rows, part, 1, deltas);
          if (width > TILE) take(k + here + d, stride, count, part, scale, keys);
          multiply(chances, TILE, 1, deltas, result, count, part, rows, from_row, false);
          give(result, by_v + here + d, stride, count, part, add);
          multiply(slopes, TILE, 1, queries, result, count, part, rows, from_row, false);
          give(result, by_k + here + d, stride, count, part, add);
          multiply(slopes, 1, TILE, keys, result, rows, part, count,
                   diagonal ? DEPTHS_TO_ROW : WHOLE, false);
          give(result, by_q + (size_t)r * stride + d, stride, rows, part, c > 0);
        }
      }
    }
  }
}

#else

/* A work-item computes a position: its output, or its gradients as query, key and value. It takes PART
 * elements at a time, whose sums stay in registers. */

#define PART 64

static inline float dot_of(const __global float *a, const __global float *b, int width)
{
  float sum = 0;
  for (int d = 0; d < width; d++) sum += a[d] * b[d];
  return sum;
}

/* sums[PART] += factor * x */
static inline void add_part(float *sums, float factor, const __global float *x, int count)
{
#pragma unroll
  for (int d = 0; d < PART; d++)
    if (d < count) sums[d] += factor * x[d];
}

static inline void give_part(const float *sums, float factor, __global float *to, int count)
{
#pragma unroll
  for (int d = 0; d < PART; d++)
    if (d < count) to[d] = sums[d] * factor;
}

__kernel void attention(
  const __global float *qkv, ulong qkv_at, const __global float *mask, ulong mask_at,
  __global float *out, ulong out_at, __global float *sums, ulong sums_at, int steps, int heads,
  int width, int causal, int masked, float scale, ulong items, int share)
{
  const ulong places = ((ulong)steps + TILE - 1) / TILE * TILE, item = get_global_id(0);
  const int r = item % places;
  if (item >= items || r >= steps) return;
  HEAD
  const __global float *asked = q + (size_t)r * stride;
  const int end = causal ? r + 1 : steps;
  float highest = -FLT_MAX, total = 0;
  for (int c = 0; c < end; c++) {
    if (seen && seen[c] == 0) continue;
    const float score = dot_of(asked, k + (size_t)c * stride, width) * scale;
    const float most = score > highest ? score : highest;
    total = total * exp(highest - most) + exp(score - most);
    highest = most;
  }
  const float sum = total == 0 ? INFINITY : highest + log(total);
  sums[row_of_sums + r] = sum;
  for (int d = 0; d < width; d += PART) {
    float found[PART] = {0};
    for (int c = 0; c < end; c++) {
      if (seen && seen[c] == 0) continue;
      const float score = dot_of(asked, k + (size_t)c * stride, width) * scale;
      add_part(found, exp(score - sum), v + (size_t)c * stride + d, width - d);
    }
    give_part(found, 1, out + out_at + corner + (size_t)r * outer + d, width - d);
  }
}

__kernel void attention_gradient(
  const __global float *delta, ulong delta_at, const __global float *qkv, ulong qkv_at,
  const __global float *mask, ulong mask_at, const __global float *out, ulong out_at,
  const __global float *sums, ulong sums_at, __global float *by, ulong by_at, int steps, int heads,
  int width, int causal, int masked, float scale, ulong items, int share)
{
  const ulong places = ((ulong)steps + TILE - 1) / TILE * TILE, item = get_global_id(0);
  const int at = item % places;
  if (item >= items || at >= steps) return;
  HEAD
  const __global float *given = delta + delta_at + corner, *found = out + out_at + corner;
  __global float *to = by + by_at + (q - qkv - qkv_at) + (size_t)at * stride;
  const size_t here = (size_t)at * stride;
  /* The probability with which r looks at c, and the gradient by its score. */
#define CHANCE                                                                                     \
  exp(dot_of(q + (size_t)r * stride, k + (size_t)c * stride, width) * scale - sums[row_of_sums + r])
#define SLOPE(chance)                                                                              \
  chance * (dot_of(given + (size_t)r * outer, v + (size_t)c * stride, width) - drift)
#define DRIFT dot_of(given + (size_t)r * outer, found + (size_t)r * outer, width)
  for (int d = 0; d < width; d += PART) {
    float by_q[PART] = {0}, by_k[PART] = {0}, by_v[PART] = {0};
    {
      const int r = at;
      const float drift = DRIFT;
      for (int c = 0; c < (causal ? r + 1 : steps); c++) {
        if (seen && seen[c] == 0) continue;
        const float chance = CHANCE;
        add_part(by_q, SLOPE(chance), k + (size_t)c * stride + d, width - d);
      }
    }
    const int c = at;
    for (int r = causal ? c : 0; r < steps && !(seen && seen[c] == 0); r++) {
      const float drift = DRIFT, chance = CHANCE;
      add_part(by_k, SLOPE(chance), q + (size_t)r * stride + d, width - d);
      add_part(by_v, chance, given + (size_t)r * outer + d, width - d);
    }
    give_part(by_q, scale, to + d, width - d);
    give_part(by_k, scale, to + outer + d, width - d);
    give_part(by_v, 1, to + 2 * outer + d, width - d);
  }
}

#endif
