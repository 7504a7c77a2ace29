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
  const __global float *q = qkv + (size_t)batch * steps * stride + head * width;                   \
  const __global float *k = q + outer, *v = k + outer;                                             \
  const __global float *key_mask = masked ? mask + (size_t)batch * steps : 0;                      \
  const size_t sums_row = ((size_t)batch * heads + head) * steps;

#if !GPU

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
INLINE void multiply(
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
  const VIEW float *qkv, const VIEW float *mask, VIEW float *out, VIEW float *sums, int steps,
  int heads, int width, int causal, int masked, float scale, ulong items, int per_thread)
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
    __global float *to = out + head_start + (size_t)r * outer;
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
      /* A total is never negative. The two comparisons differ only for Oclgrind; see exp_16. */
      AT(factors, 0, x) = total <= 0 ? (float16)0 : 1 / total;
      store_partial(sums + sums_row + r + x, total == 0 ? (float16)INFINITY : sum, rows - x);
    }
    scale_rows(to, outer, rows, width, factors);
  }
}

__kernel void attention_gradient(
  const VIEW float *grad_output, const VIEW float *qkv, const VIEW float *mask,
  const VIEW float *out, const VIEW float *sums, VIEW float *grad_qkv, int steps, int heads,
  int width, int causal, int masked, float scale, ulong items, int per_thread)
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
    __global float *grad_q = grad_qkv + (q - qkv),
      *grad_k = grad_q + outer, *grad_v = grad_k + outer;
    for (int r = 0; r < steps; r += TILE) {
      const int rows = min(TILE, steps - r);
      const __global float *grad = grad_output + head_start + (size_t)r * outer;
      const __global float *output = out + head_start + (size_t)r * outer;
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

/* A work-group computes BLOCK positions of one head. It multiplies [BLOCK][BLOCK] tiles in local
 * memory, and processes wider heads in slices, so neither its registers nor its local memory depend
 * on the shape. Each work-item has ROWS x COLUMNS cells of a product. Results are accumulated in
 * global memory, block by block, and only the work-item that has a cell ever accesses it there.
 *
 * Loops with barriers are do-while loops. PoCL, on which these kernels are tested, duplicates all code
 * after a barrier that may be skipped, and would take a minute to compile them. */

#define BLOCK GROUP_ITEMS
#define PITCH (BLOCK + 1) /* so that a column of a tile is spread over all memory banks */
#define ACROSS 16         /* the number of work-items that share a row of a product */
#define DOWN (GROUP_SIZE / ACROSS)
#define ROWS (BLOCK / DOWN)
#define COLUMNS (BLOCK / ACROSS)
#define ROW(i) ((int)get_local_id(0) / ACROSS + (i) * DOWN)
#define COLUMN(j) ((int)get_local_id(0) % ACROSS + (j) * ACROSS)
#define EACH_ROW(i) _Pragma("unroll") for (int i = 0; i < ROWS; i++)
#define EACH_CELL(i, j) EACH_ROW(i) _Pragma("unroll") for (int j = 0; j < COLUMNS; j++)
#define AT(tile, row, column) (tile)[(row) * PITCH + (column)]
#define NEW_TILE(name) __local float name[BLOCK * PITCH]

/* Up to BLOCK consecutive positions of one head, whose elements are read multiplied by `factor`. */
typedef struct {
  const __global float *start;
  int stride, count;
  float factor;
} Block;

#define BLOCK_AT(array, stride, position, factor)                                                  \
  ((Block){(array) + (size_t)(position) * (stride), stride, steps - (position), factor})

/* Whether query r attends to key c. */
#define ATTENDS(r, c)                                                                              \
  ((r) < steps && (c) < steps && (!causal || (c) <= (r)) && (!key_mask || key_mask[c] != 0))

/* Load a block's slice that starts at column d, padded with zeros. Neighbors read adjacent floats. */
INLINE void load_slice(Block block, int d, int width, __local float *tile)
{
  const int column = get_local_id(0) % BLOCK;
  for (int row = get_local_id(0) / BLOCK; row < BLOCK; row += GROUP_SIZE / BLOCK) {
    const bool inside = row < block.count && d + column < width;
    AT(tile, row, column) = inside ? block.start[row * block.stride + d + column] * block.factor : 0;
  }
}

/* cells += a b, where either tile may be transposed. */
INLINE void multiply(
  const __local float *a, bool a_transposed, const __local float *b, bool b_transposed,
  float cells[ROWS][COLUMNS])
{
#pragma unroll 4
  for (int d = 0; d < BLOCK; d++)
    EACH_CELL(i, j)
      cells[i][j] += (a_transposed ? AT(a, d, ROW(i)) : AT(a, ROW(i), d)) *
                     (b_transposed ? AT(b, COLUMN(j), d) : AT(b, d, COLUMN(j)));
}

/* The functions below are called by the whole work-group. They end with a barrier, after which their
 * tiles may be overwritten. */

/* cells = a b^T: the dot product of each position of a with each position of b. */
INLINE void dot_products(
  Block a, Block b, int width, __local float *left, __local float *right, float cells[ROWS][COLUMNS])
{
  EACH_CELL(i, j) cells[i][j] = 0;
  int d = 0;
  do {
    load_slice(a, d, width, left);
    load_slice(b, d, width, right);
    barrier(CLK_LOCAL_MEM_FENCE);
    multiply(left, false, right, true, cells);
    barrier(CLK_LOCAL_MEM_FENCE);
  } while ((d += BLOCK) < width);
}

/* to[rows, width] = weights b + factors * to, with one factor for each of the work-item's rows. The
 * `first` block does not read `to`. The first barrier also completes the caller's writes to `weights`. */
INLINE void accumulate(
  const __local float *weights, bool transposed, Block b, int width, __local float *right,
  __global float *to, int stride, int rows, bool first, const float factors[ROWS])
{
  int d = 0;
  do {
    float cells[ROWS][COLUMNS] = {{0}};
    load_slice(b, d, width, right);
    barrier(CLK_LOCAL_MEM_FENCE);
    multiply(weights, transposed, right, false, cells);
    EACH_CELL(i, j)
      if (ROW(i) < rows && d + COLUMN(j) < width) {
        __global float *cell = to + ROW(i) * stride + d + COLUMN(j);
        *cell = first ? cells[i][j] : *cell * factors[i] + cells[i][j];
      }
    barrier(CLK_LOCAL_MEM_FENCE);
  } while ((d += BLOCK) < width);
}

/* Replace each row's value by the sum, or the maximum, over the work-items that share the row. */
INLINE void reduce_rows(float values[ROWS], bool maximum, __local float *tile)
{
  EACH_ROW(i) AT(tile, ROW(i), COLUMN(0)) = values[i];
  barrier(CLK_LOCAL_MEM_FENCE);
  EACH_ROW(i) values[i] = AT(tile, ROW(i), 0);
#pragma unroll 5
  for (int x = 1; x < ACROSS; x++)
    EACH_ROW(i)
      values[i] = maximum ? fmax(values[i], AT(tile, ROW(i), x)) : values[i] + AT(tile, ROW(i), x);
  barrier(CLK_LOCAL_MEM_FENCE);
}

GROUP_KERNEL void attention(
  const VIEW float *qkv, const VIEW float *mask, VIEW float *out, VIEW float *sums, int steps,
  int heads, int width, int causal, int masked, float scale, ulong items, int per_thread)
{
  NEW_TILE(left);
  NEW_TILE(right);
  const ulong positions = ((ulong)steps + TILE - 1) / TILE * TILE, item = get_group_id(0) * BLOCK;
  const int r = item % positions;
  if (item >= items || r >= steps) return;
  HEAD
  __global float *to = out + head_start + (size_t)r * outer;
  float row_max[ROWS], totals[ROWS] = {0};
  EACH_ROW(i) row_max[i] = -FLT_MAX;
  int c = 0;
  do {
    float scores[ROWS][COLUMNS], running_max[ROWS], factors[ROWS];
    dot_products(BLOCK_AT(q, stride, r, 1), BLOCK_AT(k, stride, c, scale), width, left, right, scores);
    EACH_ROW(i) running_max[i] = row_max[i];
    EACH_CELL(i, j) {
      if (!ATTENDS(r + ROW(i), c + COLUMN(j))) scores[i][j] = -INFINITY;
      running_max[i] = fmax(running_max[i], scores[i][j]);
    }
    reduce_rows(running_max, true, left);
    EACH_ROW(i) {
      factors[i] = exp(row_max[i] - running_max[i]);
      row_max[i] = running_max[i];
      totals[i] *= factors[i];
    }
    EACH_CELL(i, j) {
      const float e = exp(scores[i][j] - row_max[i]);
      AT(left, ROW(i), COLUMN(j)) = e;
      totals[i] += e;
    }
    accumulate(left, false, BLOCK_AT(v, stride, c, 1), width, right, to, outer, steps - r, c == 0,
               factors);
  } while ((c += BLOCK) < (causal ? r + 1 : steps));
  reduce_rows(totals, false, left);
  EACH_ROW(i)
    if (r + ROW(i) < steps) {
      const float factor = totals[i] == 0 ? 0 : 1 / totals[i];
      for (int d = COLUMN(0); d < width; d += ACROSS) to[ROW(i) * outer + d] *= factor;
      if (COLUMN(0) == 0)
        sums[sums_row + r + ROW(i)] = totals[i] == 0 ? INFINITY : row_max[i] + log(totals[i]);
    }
}

/* A work-group first computes the gradients of its queries from all blocks of keys, and then those of
 * its keys and values from all blocks of queries. Each tile of probabilities is thus computed twice,
 * but no two groups add to the same element, which would make the order of the sums vary. */
GROUP_KERNEL void attention_gradient(
  const VIEW float *grad_output, const VIEW float *qkv, const VIEW float *mask,
  const VIEW float *out, const VIEW float *sums, VIEW float *grad_qkv, int steps, int heads,
  int width, int causal, int masked, float scale, ulong items, int per_thread)
{
  NEW_TILE(left);
  NEW_TILE(right);
  NEW_TILE(probs);
  const ulong positions = ((ulong)steps + TILE - 1) / TILE * TILE, item = get_group_id(0) * BLOCK;
  const int own = item % positions;
  if (item >= items || own >= steps) return;
  HEAD
  const __global float *grad = grad_output + head_start, *output = out + head_start;
  __global float *grad_q = grad_qkv + (q - qkv) + (size_t)own * stride;
  float ones[ROWS];
  EACH_ROW(i) ones[i] = 1;

  /* Put the probabilities of the queries from r for the keys from c into `probs`, and the gradients
   * with respect to their scores into `left`. */
#define SCORE_GRADIENTS(r, c)                                                                      \
  float row_dots[ROWS] = {0}, scores[ROWS][COLUMNS], grad_probs[ROWS][COLUMNS];                    \
  EACH_ROW(i)                                                                                      \
    for (int d = COLUMN(0); r + ROW(i) < steps && d < width; d += ACROSS) {                        \
      const size_t at = (size_t)(r + ROW(i)) * outer + d;                                          \
      row_dots[i] += grad[at] * output[at];                                                        \
    }                                                                                              \
  reduce_rows(row_dots, false, left);                                                              \
  dot_products(BLOCK_AT(q, stride, r, 1), BLOCK_AT(k, stride, c, scale), width, left, right,       \
               scores);                                                                            \
  dot_products(BLOCK_AT(grad, outer, r, 1), BLOCK_AT(v, stride, c, 1), width, left, right,         \
               grad_probs);                                                                        \
  EACH_CELL(i, j) {                                                                                \
    const bool attends = ATTENDS(r + ROW(i), c + COLUMN(j));                                       \
    const float prob = attends ? exp(scores[i][j] - sums[sums_row + r + ROW(i)]) : 0;              \
    AT(probs, ROW(i), COLUMN(j)) = prob;                                                           \
    AT(left, ROW(i), COLUMN(j)) = prob * (grad_probs[i][j] - row_dots[i]);                         \
  }

  int c = 0;
  do {
    SCORE_GRADIENTS(own, c)
    accumulate(left, false, BLOCK_AT(k, stride, c, scale), width, right, grad_q, stride,
               steps - own, c == 0, ones);
  } while ((c += BLOCK) < (causal ? own + 1 : steps));
  const int first = causal ? own : 0;
  int r = first;
  do {
    SCORE_GRADIENTS(r, own)
    accumulate(left, true, BLOCK_AT(q, stride, r, scale), width, right, grad_q + outer, stride,
               steps - own, r == first, ones);
    accumulate(probs, true, BLOCK_AT(grad, outer, r, 1), width, right, grad_q + 2 * outer, stride,
               steps - own, r == first, ones);
  } while ((r += BLOCK) < steps);
}

#endif
