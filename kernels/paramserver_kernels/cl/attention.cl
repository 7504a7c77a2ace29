/* Scaled dot-product attention and its gradient, for each head of qkv[batch, steps, 3 * heads *
 * width].
 *
 * An item is one position of one head; each head's item count is padded to a multiple of TILE. The
 * forward pass saves each query's log-sum-exp, and the backward pass recomputes the probabilities
 * from it, so no array has steps^2 elements (Dao et al. 2022, "FlashAttention"). Query r attends
 * to the keys c whose mask is nonzero, and if `causal` only to c <= r.
 */

#define TILE 64

/* Locate an item's head: its queries, keys and values, with `stride` elements between positions.
 * `head_start` is its offset in an array [batch, steps, heads * width], whose stride is `outer`. */
#define HEAD                                                                                       \
  const int head = item / positions % heads, batch = item / positions / heads;                     \
  const int stride = 3 * heads * width, outer = heads * width;                                     \
  const size_t head_start = (size_t)batch * steps * outer + head * width;                          \
  const __global float *q = qkv + qkv_off + (size_t)batch * steps * stride + head * width;         \
  const __global float *k = q + outer, *v = k + outer;                                             \
  const __global float *key_mask = masked ? mask + mask_off + (size_t)batch * steps : 0;           \
  const size_t sums_row = sums_off + ((size_t)batch * heads + head) * steps;

#if LANES == 16

/* Blocks of queries and keys are multiplied as [TILE][TILE] tiles in private memory; wider heads
 * are processed in slices. Scores are stored transposed, [key][query], so vector lanes correspond
 * to queries and the softmax needs no horizontal reduction. */

#ifdef __AVX512F__
#define ROWS 8
#define EACH_ROW(X) X(0) X(1) X(2) X(3) X(4) X(5) X(6) X(7)
#else
#define ROWS 4
#define EACH_ROW(X) X(0) X(1) X(2) X(3)
#endif

#define AT(tile, row, column) (*(float16 *)((tile) + (row) * TILE + (column)))
#define NEW_TILE(name) float name[TILE * TILE] __attribute__((aligned(64)))

/* On a diagonal block of causal attention, a tile multiplication can skip about half of the work:
 * the rows (keys) after a column (query), or the inner indices before or after a row. */
#define FULL 0
#define ROWS_TO_COLUMN 1
#define DEPTHS_TO_ROW 2
#define DEPTHS_FROM_ROW 3

/* out[rows][columns] = a b, or out + a b with `add`. a[i][depth] is at i * row + depth * step. */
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
#define SAVE(n) AT(out, i + n, x) = sum##n;
      EACH_ROW(SAVE)
    }
  }
}

/* Load a tile scaled by `factor`, zero-padding the last vector of each row. */
static inline void load_tile(
  const __global float *from, int stride, int rows, int columns, float factor, float *tile)
{
  for (int i = 0; i < rows; i++, from += stride)
    for (int x = 0; x < columns; x += 16) AT(tile, i, x) = load_partial(from + x, columns - x) * factor;
}

static inline void load_transposed(
  const __global float *from, int stride, int rows, int columns, float *tile)
{
  for (int i = 0; i < rows; i += 16)
    for (int x = 0; x < columns; x += 16) {
      float16 block[16];
      for (int j = 0; j < 16; j++)
        block[j] = i + j < rows ? load_partial(from + (i + j) * stride + x, columns - x) : (float16)0;
      transpose16(block);
      for (int j = 0; j < 16; j++) AT(tile, x + j, i) = block[j];
    }
}

/* Store a tile, or with `add` accumulate it into the destination. */
static inline void store_tile(
  const float *tile, __global float *to, int stride, int rows, int columns, bool add)
{
  for (int i = 0; i < rows; i++, to += stride)
    for (int x = 0; x < columns; x += 16) {
      const float16 value = AT(tile, i, x);
      store_partial(to + x, add ? load_partial(to + x, columns - x) + value : value, columns - x);
    }
}

/* Set the scores of masked keys to -infinity. */
static inline void apply_mask(
  float *scores, const __global float *key_mask, int keys, int queries, bool diagonal)
{
  const int16 lane = (int16)(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15);
  if (diagonal)
    for (int c = 0; c < keys; c++) {
      const int x = c / 16 * 16;
      AT(scores, c, x) = lane + x < c ? (float16)-INFINITY : AT(scores, c, x);
    }
  for (int c = 0; key_mask && c < keys; c++)
    for (int x = 0; key_mask[c] == 0 && x < queries; x += 16) AT(scores, c, x) = -INFINITY;
}

/* One step of the online softmax. The output of earlier key blocks must be rescaled by `factors`. */
static inline void online_softmax(
  float *scores, int keys, int queries, bool diagonal, float *row_max, float *totals,
  float *factors)
{
  for (int x = 0; x < queries; x += 16) {
    const int end = diagonal ? min(keys, x + 16) : keys;
    const float16 before = AT(row_max, 0, x);
    float16 running_max = before, total = 0;
    for (int c = 0; c < end; c++)
      running_max = AT(scores, c, x) > running_max ? AT(scores, c, x) : running_max;
    for (int c = 0; c < end; c++) {
      const float16 e = EXP_16(AT(scores, c, x) - running_max);
      AT(scores, c, x) = e;
      total += e;
    }
    const float16 factor = EXP_16(before - running_max);
    AT(row_max, 0, x) = running_max;
    AT(factors, 0, x) = factor;
    AT(totals, 0, x) = AT(totals, 0, x) * factor + total;
  }
}

static inline void scale_rows(
  __global float *to, int stride, int rows, int columns, const float *factors)
{
  for (int i = 0; i < rows; i++, to += stride)
    for (int x = 0; x < columns; x += 16)
      store_partial(to + x, load_partial(to + x, columns - x) * factors[i], columns - x);
}

__kernel void attention(
  const __global float *qkv, ulong qkv_off, const __global float *mask, ulong mask_off,
  __global float *out, ulong out_off, __global float *sums, ulong sums_off, int steps, int heads,
  int width, int causal, int masked, float scale, ulong items, int per_thread)
{
  NEW_TILE(queries);
  NEW_TILE(keys);
  NEW_TILE(scores);
  NEW_TILE(result);
  const ulong positions = ((ulong)steps + TILE - 1) / TILE * TILE;
  const ulong span = ((ulong)per_thread + TILE - 1) / TILE * TILE, start = get_global_id(0) * span;
  for (ulong item = start; item < min(start + span, items); item += TILE) {
    HEAD
    const int r = item % positions, rows = min(TILE, steps - r);
    __global float *to = out + out_off + head_start + (size_t)r * outer;
    float row_max[TILE] __attribute__((aligned(64))), totals[TILE] __attribute__((aligned(64)));
    float factors[TILE] __attribute__((aligned(64)));
    for (int x = 0; x < TILE; x++) {
      row_max[x] = -FLT_MAX;
      totals[x] = 0;
    }
    for (int c = 0; c < (causal ? r + 1 : steps); c += TILE) {
      const int count = min(TILE, steps - c);
      const bool diagonal = causal && c == r;
      for (int d = 0; d < width; d += TILE) {
        const int part = min(TILE, width - d);
        if (c == 0 || width > TILE)
          load_transposed(q + (size_t)r * stride + d, stride, rows, part, queries);
        load_tile(k + (size_t)c * stride + d, stride, count, part, scale, keys);
        multiply(keys, TILE, 1, queries, scores, count, rows, part,
                 diagonal ? ROWS_TO_COLUMN : FULL, d > 0);
      }
      apply_mask(scores, key_mask ? key_mask + c : 0, count, rows, diagonal);
      online_softmax(scores, count, rows, diagonal, row_max, totals, factors);
      if (c > 0) scale_rows(to, outer, rows, width, factors);
      for (int d = 0; d < width; d += TILE) {
        const int part = min(TILE, width - d);
        load_tile(v + (size_t)c * stride + d, stride, count, part, 1, keys);
        multiply(scores, 1, TILE, keys, result, rows, part, count,
                 diagonal ? DEPTHS_TO_ROW : FULL, false);
        store_tile(result, to + d, outer, rows, part, c > 0);
      }
    }
    for (int x = 0; x < rows; x += 16) {
      const float16 total = AT(totals, 0, x);
      const float16 sum = AT(row_max, 0, x) + APPLY_16(log, total);
      AT(factors, 0, x) = total == 0 ? (float16)0 : 1 / total;
      store_partial(sums + sums_row + r + x, total == 0 ? (float16)INFINITY : sum, rows - x);
    }
    scale_rows(to, outer, rows, width, factors);
  }
}

__kernel void attention_gradient(
  const __global float *grad_output, ulong grad_output_off, const __global float *qkv,
  ulong qkv_off, const __global float *mask, ulong mask_off, const __global float *out,
  ulong out_off, const __global float *sums, ulong sums_off, __global float *grad_qkv,
  ulong grad_qkv_off, int steps, int heads, int width, int causal, int masked, float scale,
  ulong items, int per_thread)
{
  NEW_TILE(queries);
  NEW_TILE(queries_t);
  NEW_TILE(grads);
  NEW_TILE(grads_t);
  NEW_TILE(keys);
  NEW_TILE(values);
  NEW_TILE(probs);
  NEW_TILE(grad_scores);
  NEW_TILE(result);
  const ulong positions = ((ulong)steps + TILE - 1) / TILE * TILE;
  const ulong span = ((ulong)per_thread + positions - 1) / positions * positions,
              start = get_global_id(0) * span;
  for (ulong item = start; item < min(start + span, items); item += positions) {
    HEAD
    __global float *grad_q = grad_qkv + grad_qkv_off + (q - qkv - qkv_off),
      *grad_k = grad_q + outer, *grad_v = grad_k + outer;
    for (int r = 0; r < steps; r += TILE) {
      const int rows = min(TILE, steps - r);
      const __global float *grad = grad_output + grad_output_off + head_start + (size_t)r * outer;
      const __global float *output = out + out_off + head_start + (size_t)r * outer;
      const __global float *query = q + (size_t)r * stride;
      float row_dots[TILE] __attribute__((aligned(64)));
      for (int i = 0; i < rows; i++) {
        float16 row_dot = 0;
        for (int d = 0; d < width; d += 16)
          row_dot += load_partial(grad + (size_t)i * outer + d, width - d) *
                   load_partial(output + (size_t)i * outer + d, width - d);
        row_dots[i] = sum_16(row_dot);
      }
      for (int c = 0; c < (causal ? r + 1 : steps); c += TILE) {
        const int count = min(TILE, steps - c);
        const bool diagonal = causal && c == r, reload = c == 0 || width > TILE;
        const size_t key_start = (size_t)c * stride;
        for (int d = 0; d < width; d += TILE) {
          const int part = min(TILE, width - d), rows_only = diagonal ? ROWS_TO_COLUMN : FULL;
          if (reload) load_transposed(query + d, stride, rows, part, queries_t);
          if (reload) load_transposed(grad + d, outer, rows, part, grads_t);
          load_tile(k + key_start + d, stride, count, part, scale, keys);
          load_tile(v + key_start + d, stride, count, part, 1, values);
          multiply(keys, TILE, 1, queries_t, probs, count, rows, part, rows_only, d > 0);
          multiply(values, TILE, 1, grads_t, grad_scores, count, rows, part, rows_only, d > 0);
        }
        apply_mask(probs, key_mask ? key_mask + c : 0, count, rows, diagonal);
        for (int x = 0; x < rows; x += 16) {
          const float16 sum = load_partial(sums + sums_row + r + x, rows - x);
          const float16 row_dot = AT(row_dots, 0, x);
          const int end = diagonal ? min(count, x + 16) : count;
          for (int i = 0; i < end; i++) {
            const float16 prob = EXP_16(AT(probs, i, x) - sum);
            AT(probs, i, x) = prob;
            AT(grad_scores, i, x) = prob * (AT(grad_scores, i, x) - row_dot);
          }
        }
        for (int d = 0; d < width; d += TILE) {
          const int part = min(TILE, width - d), from_row = diagonal ? DEPTHS_FROM_ROW : FULL;
          const bool add = causal ? r > c : r > 0;
          if (reload) load_tile(query + d, stride, rows, part, scale, queries);
          if (reload) load_tile(grad + d, outer, rows, part, 1, grads);
          if (width > TILE) load_tile(k + key_start + d, stride, count, part, scale, keys);
          multiply(probs, TILE, 1, grads, result, count, part, rows, from_row, false);
          store_tile(result, grad_v + key_start + d, stride, count, part, add);
          multiply(grad_scores, TILE, 1, queries, result, count, part, rows, from_row, false);
          store_tile(result, grad_k + key_start + d, stride, count, part, add);
          multiply(grad_scores, 1, TILE, keys, result, rows, part, count,
                   diagonal ? DEPTHS_TO_ROW : FULL, false);
          store_tile(result, grad_q + (size_t)r * stride + d, stride, rows, part, c > 0);
        }
      }
    }
  }
}

#else

/* Each work-item computes one position: its output, or its query, key and value gradients. It
 * processes SLICE elements at a time, accumulating in registers. */

#define SLICE 64

static inline float dot_product(const __global float *a, const __global float *b, int width)
{
  float sum = 0;
  for (int d = 0; d < width; d++) sum += a[d] * b[d];
  return sum;
}

/* sums[SLICE] += factor * x */
static inline void add_slice(float *sums, float factor, const __global float *x, int count)
{
#pragma unroll
  for (int d = 0; d < SLICE; d++)
    if (d < count) sums[d] += factor * x[d];
}

static inline void store_slice(const float *sums, float factor, __global float *to, int count)
{
#pragma unroll
  for (int d = 0; d < SLICE; d++)
    if (d < count) to[d] = sums[d] * factor;
}

__kernel void attention(
  const __global float *qkv, ulong qkv_off, const __global float *mask, ulong mask_off,
  __global float *out, ulong out_off, __global float *sums, ulong sums_off, int steps, int heads,
  int width, int causal, int masked, float scale, ulong items, int per_thread)
{
  const ulong positions = ((ulong)steps + TILE - 1) / TILE * TILE, item = get_global_id(0);
  const int r = item % positions;
  if (item >= items || r >= steps) return;
  HEAD
  const __global float *query = q + (size_t)r * stride;
  const int end = causal ? r + 1 : steps;
  float row_max = -FLT_MAX, total = 0;
  for (int c = 0; c < end; c++) {
    if (key_mask && key_mask[c] == 0) continue;
    const float score = dot_product(query, k + (size_t)c * stride, width) * scale;
    const float running_max = score > row_max ? score : row_max;
    total = total * exp(row_max - running_max) + exp(score - running_max);
    row_max = running_max;
  }
  const float sum = total == 0 ? INFINITY : row_max + log(total);
  sums[sums_row + r] = sum;
  for (int d = 0; d < width; d += SLICE) {
    float output[SLICE] = {0};
    for (int c = 0; c < end; c++) {
      if (key_mask && key_mask[c] == 0) continue;
      const float score = dot_product(query, k + (size_t)c * stride, width) * scale;
      add_slice(output, exp(score - sum), v + (size_t)c * stride + d, width - d);
    }
    store_slice(output, 1, out + out_off + head_start + (size_t)r * outer + d, width - d);
  }
}

__kernel void attention_gradient(
  const __global float *grad_output, ulong grad_output_off, const __global float *qkv,
  ulong qkv_off, const __global float *mask, ulong mask_off, const __global float *out,
  ulong out_off, const __global float *sums, ulong sums_off, __global float *grad_qkv,
  ulong grad_qkv_off, int steps, int heads, int width, int causal, int masked, float scale,
  ulong items, int per_thread)
{
  const ulong positions = ((ulong)steps + TILE - 1) / TILE * TILE, item = get_global_id(0);
  const int at = item % positions;
  if (item >= items || at >= steps) return;
  HEAD
  const __global float *grad = grad_output + grad_output_off + head_start,
                       *output = out + out_off + head_start;
  __global float *to = grad_qkv + grad_qkv_off + (q - qkv - qkv_off) + (size_t)at * stride;
  const size_t key_start = (size_t)at * stride;
  /* The attention probability of query r for key c, and the gradient with respect to its score. */
#define PROB                                                                                       \
  exp(dot_product(q + (size_t)r * stride, k + (size_t)c * stride, width) * scale - sums[sums_row + r])
#define GRAD_SCORE(prob)                                                                           \
  prob * (dot_product(grad + (size_t)r * outer, v + (size_t)c * stride, width) - row_dot)
#define ROW_DOT dot_product(grad + (size_t)r * outer, output + (size_t)r * outer, width)
  for (int d = 0; d < width; d += SLICE) {
    float grad_q[SLICE] = {0}, grad_k[SLICE] = {0}, grad_v[SLICE] = {0};
    {
      const int r = at;
      const float row_dot = ROW_DOT;
      for (int c = 0; c < (causal ? r + 1 : steps); c++) {
        if (key_mask && key_mask[c] == 0) continue;
        const float prob = PROB;
        add_slice(grad_q, GRAD_SCORE(prob), k + (size_t)c * stride + d, width - d);
      }
    }
    const int c = at;
    for (int r = causal ? c : 0; r < steps && !(key_mask && key_mask[c] == 0); r++) {
      const float row_dot = ROW_DOT, prob = PROB;
      add_slice(grad_k, GRAD_SCORE(prob), q + (size_t)r * stride + d, width - d);
      add_slice(grad_v, prob, grad + (size_t)r * outer + d, width - d);
    }
    store_slice(grad_q, scale, to + d, width - d);
    store_slice(grad_k, scale, to + outer + d, width - d);
    store_slice(grad_v, 1, to + 2 * outer + d, width - d);
  }
}

#endif
