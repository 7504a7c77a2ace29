/* GEMM for CPU devices. A work-item computes `rows` rows by `group` columns of the output.
 *
 * It packs up to BLOCK_K rows of its columns of B at a time, in panels of PANEL columns, into
 * private memory that stays in cache for all output rows. This is the blocking of Goto and van de
 * Geijn, "Anatomy of High-Performance Matrix Multiplication" (2008), with packing done per
 * work-item. A is streamed in place, except in layout "tn", where its rows are strided and BLOCK_M
 * of them are packed at a time. The first tiles of each panel prefetch the data to be packed next,
 * which avoids memory stalls that matter most when there are few rows.
 */

/* Pack `depth` rows by `columns` columns of b[K,N], zero-padded to a multiple of 16 columns. */
static inline void pack_straight(
  const __global float *from, float *to, int n, int columns, int width, int depth)
{
  if (columns == 48) {
    for (int step = 0; step < depth; step++, to += 48, from += n) {
      const float16 x = LOAD16(from), y = LOAD16(from + 16), z = LOAD16(from + 32);
      *(float16 *)to = x;
      *(float16 *)(to + 16) = y;
      *(float16 *)(to + 32) = z;
    }
    return;
  }
  for (int step = 0; step < depth; step++, to += width, from += n) {
    int x = 0;
    for (; x + 16 <= columns; x += 16) *(float16 *)(to + x) = LOAD16(from + x);
    for (; x < width; x++) to[x] = x < columns ? from[x] : 0.0f;
  }
}

/* Transpose 8 rows by 4 columns. The loads fill both halves of each vector, so all shuffles stay
 * within a half. Without AVX-512, this is much faster than transpose16, which spills registers. */
static inline void transpose_8x4(const __global float *from, size_t k, float *to, int width)
{
#define ROW_PAIR(i)                                                                                \
  (float8)(*(const __global unaligned4 *)(from + i * k),                                           \
           *(const __global unaligned4 *)(from + (i + 4) * k))
  const float8 a = ROW_PAIR(0), b = ROW_PAIR(1), c = ROW_PAIR(2), d = ROW_PAIR(3);
  const float8 ab_low = (float8)(a.s0, b.s0, a.s1, b.s1, a.s4, b.s4, a.s5, b.s5);
  const float8 ab_high = (float8)(a.s2, b.s2, a.s3, b.s3, a.s6, b.s6, a.s7, b.s7);
  const float8 cd_low = (float8)(c.s0, d.s0, c.s1, d.s1, c.s4, d.s4, c.s5, d.s5);
  const float8 cd_high = (float8)(c.s2, d.s2, c.s3, d.s3, c.s6, d.s6, c.s7, d.s7);
  *(float8 *)to = (float8)(ab_low.s01, cd_low.s01, ab_low.s45, cd_low.s45);
  *(float8 *)(to + width) = (float8)(ab_low.s23, cd_low.s23, ab_low.s67, cd_low.s67);
  *(float8 *)(to + 2 * width) = (float8)(ab_high.s01, cd_high.s01, ab_high.s45, cd_high.s45);
  *(float8 *)(to + 3 * width) = (float8)(ab_high.s23, cd_high.s23, ab_high.s67, cd_high.s67);
}

/* Pack b[N,K], transposing it. */
static inline void pack_transposed(
  const __global float *from, float *to, int k, int columns, int width, int depth)
{
  for (int lane = 0; lane < width; lane += 16) {
    int step = 0;
    if (lane + 16 <= columns) {
#ifdef __AVX512F__
      for (; step + 16 <= depth; step += 16) {
        float16 r[16];
#pragma unroll
        for (int i = 0; i < 16; i++) r[i] = LOAD16(from + (size_t)(lane + i) * k + step);
        transpose16(r);
#pragma unroll
        for (int i = 0; i < 16; i++) *(float16 *)(to + (step + i) * width + lane) = r[i];
      }
#else
      /* Eight rows at a time, because rows that are a power of two apart share an 8-way cache set. */
      for (int first = lane; first < lane + 16; first += 8)
        for (step = 0; step + 4 <= depth; step += 4)
          transpose_8x4(from + (size_t)first * k + step, k, to + step * width + first, width);
#endif
    }
    for (; step < depth; step++)
      for (int x = lane; x < lane + 16; x++)
        to[step * width + x] = x < columns ? from[(size_t)x * k + step] : 0.0f;
  }
}

/* Pack all of a work-item's panels of b[K,N] in one pass over each row, because rows that are a
 * power of two apart evict each other from the cache. */
static inline void pack_group(const __global float *from, float *to, int n, int columns, int depth)
{
  const int full = columns / PANEL * PANEL;
  for (int step = 0; step < depth; step++) {
    const __global float *row = from + (size_t)step * n;
    for (int x = 0; x < columns; x += 16) prefetch_l1(row + (size_t)8 * n + x);
    for (int x = 0; x < full; x += PANEL)
#pragma unroll
      for (int i = 0; i < PANEL; i += 16)
        *(float16 *)(to + x * depth + step * PANEL + i) = LOAD16(row + x + i);
  }
  const int rest = columns - full;
  if (rest) pack_straight(from + full, to + full * depth, n, rest, (rest + 15) / 16 * 16, depth);
}

/* Return how many rows are computed in tiles of TILE_ROWS; tiles of 4 rows handle the remainder. */
static inline int full_tile_rows(int rows)
{
  const int rest = rows % TILE_ROWS;
  if (rest == 0 || rest > 4) return rows;
  return rows - rest - (TILE_ROWS + rest <= 8 && rows > TILE_ROWS ? TILE_ROWS : 0);
}

#if A_PACKED
/* Pack `tile` columns of a[K,M], zero-padding after the first `columns`. */
static inline void pack_tile(
  const __global float *from, float *to, int m, int columns, int tile, int depth)
{
  if (tile == 4 && columns >= 4) {
    for (int step = 0; step < depth; step++, from += m, to += 4)
      *(unaligned4 *)to = *(const __global unaligned4 *)from;
    return;
  }
  for (int step = 0; step < depth; step++, from += m, to += tile)
    for (int i = 0; i < tile; i++) to[i] = i < columns ? from[i] : 0.0f;
}

/* Pack `rows` columns of a[K,M] into one panel per row tile. */
static inline void pack_rows(const __global float *from, float *to, int m, int rows, int depth)
{
  const int end = full_tile_rows(rows), full = end / TILE_ROWS * TILE_ROWS;
  /* Copy eight at a time; the next step overwrites the excess. */
  for (int step = 0; step < depth - 1; step++) {
    const __global float *row = from + (size_t)step * m;
#pragma unroll
    for (int x = 0; x < BLOCK_M + 16; x += 16) prefetch_l1(row + (size_t)8 * m + x);
    for (int x = 0; x < full; x += TILE_ROWS)
      *(unaligned8 *)(to + x * depth + step * TILE_ROWS) = LOAD8(row + x);
  }
  const size_t last = depth - 1;
  for (int x = 0; x < full; x += TILE_ROWS)
    pack_tile(from + last * m + x, to + x * depth + last * TILE_ROWS, m, TILE_ROWS, TILE_ROWS, 1);
  if (full < end) pack_tile(from + full, to + full * depth, m, end - full, TILE_ROWS, depth);
  for (int x = end; x < rows; x += 4)
    pack_tile(from + x, to + x * depth, m, rows - x, 4, depth);
}
#endif

/* Accumulate the packed rows into the column sums, 16 columns at a time. Panels are contiguous. */
static inline void add_rows(
  const float *packed, __global float *sums, int columns, int depth, bool resume)
{
  for (int panel = 0; panel < columns; panel += PANEL) {
    const int width = min(PANEL, (columns - panel + 15) / 16 * 16);
    for (int lane = 0; lane < width && panel + lane < columns; lane += 16) {
      const int count = min(16, columns - panel - lane);
      __global float *to = sums + panel + lane;
      float16 sum = 0;
      float edge[16] __attribute__((aligned(64))) = {0};
      if (resume && count == 16) sum = LOAD16(to);
      if (resume && count < 16) {
        for (int x = 0; x < count; x++) edge[x] = to[x];
        sum = *(const float16 *)edge;
      }
      const float *from = packed + panel * depth + lane;
      for (int step = 0; step < depth; step++, from += width) sum += *(const float16 *)from;
      if (count == 16) {
        STORE16(to, sum);
        continue;
      }
      *(float16 *)edge = sum;
      for (int x = 0; x < count; x++) to[x] = edge[x];
    }
  }
}

/* Apply the epilogue while the output is still in cache. */
static inline void apply_epilogue(
  __global float *out, const __global float *bias, const __global float *y,
  int has_bias, int activation, int derivative, int n, int first_row, int end_row, int column,
  int columns)
{
  for (int row = first_row; row < end_row; row++) {
    __global float *to = out + (size_t)row * n + column;
    int x = 0;
    for (; x + 16 <= columns; x += 16) {
      float16 value = LOAD16(to + x);
      if (has_bias) value += LOAD16(bias + column + x);
      value = activate_16(value, activation);
      if (derivative) value = backward_16(value, LOAD16(y + (size_t)row * n + column + x), derivative);
      STORE16(to + x, value);
    }
    /* An output layer often has only a bias, and too few columns for the loop above. */
    if (!activation && !derivative)
      for (; x < columns; x++) to[x] += bias[column + x];
    for (; x < columns; x++) {
      float value = to[x];
      if (has_bias) value += bias[column + x];
      value = activate_1(value, activation);
      if (derivative) value = backward_1(value, y[(size_t)row * n + column + x], derivative);
      to[x] = value;
    }
  }
}

/* Compute the part of the output that belongs to the work-item with the global ID `item`.
 *
 * PoCL copies a kernel's body into three entry points, and optimizes each copy. A function that is
 * not inlined is optimized once, which halves the time to compile. It must not call get_global_id,
 * or PoCL inlines it anyway. */
#ifdef POCL_DEVICE_ADDRESS_BITS
__attribute__((noinline))
#endif
static void multiply_part(ARGUMENTS, int2 item)
{
  UNPACK_ARGUMENTS
  const int group = scalars.sb, rows = scalars.sc, block = scalars.sd;
  const int first_column = item.x * group;
  const int end_column = min(first_column + group, n);
  const int first_row = item.y * rows;
  const int end_row = min(first_row + rows, m);
  float packed[BLOCK_K * BLOCK_N] __attribute__((aligned(64)));
#if A_PACKED
  float packed_a[BLOCK_K * BLOCK_M] __attribute__((aligned(64)));
#endif

  for (int k_first = 0; k_first < k; k_first += block) {
    const int depth = min(block, k - k_first);
#if B_TRANSPOSED
#define NEXT_B b + (size_t)next_panel * k + next_row, k
    for (int column = first_column; column < end_column; column += PANEL) {
      const int columns = min(PANEL, end_column - column);
      pack_transposed(b + (size_t)column * k + k_first, packed + (column - first_column) * depth, k,
                  columns, (columns + 15) / 16 * 16, depth);
    }
#else
#define NEXT_B b + (size_t)next_row * n + next_panel, n
    pack_group(b + (size_t)k_first * n + first_column, packed, n, end_column - first_column, depth);
#endif
    if (has_column_sums && first_row == 0)
      add_rows(packed, bias + first_column, end_column - first_column, depth, k_first > 0);
    /* Prefetch this work-item's next rows of B, or else the next work-item's columns. */
    const bool more = k_first + depth < k, has_next = more || end_column < n;
    const int next_row = more ? k_first + depth : 0, next_column = more ? first_column : end_column;
    for (int row = first_row; row < end_row; row += BLOCK_M) {
      const int block_rows = min(BLOCK_M, end_row - row), middle = full_tile_rows(block_rows);
      const int first = has_next && row == first_row ? min(middle, PREFETCH_TILES * TILE_ROWS) : 0;
      __global float *to = out + (size_t)row * n;
#if A_PACKED
      pack_rows(a + (size_t)k_first * m + row, packed_a, m, block_rows, depth);
#define A_ARGS packed_a, panel, to, block_rows, n, depth
#define K_ARGS 0, depth, k_first > 0
#else
#define A_ARGS a + (size_t)row * k, panel, to, block_rows, n, k
#define K_ARGS k_first, depth, k_first > 0
#endif
      for (int column = first_column; column < end_column; column += PANEL) {
        const int columns = min(PANEL, end_column - column);
        const float *panel = packed + (column - first_column) * depth;
        const int next_panel = next_column + column - first_column;
#define ROWS(lanes)                                                                                \
  if (first) prefetching_##lanes(A_ARGS, 0, first, column, columns, K_ARGS, NEXT_B);               \
  tiles_##lanes(A_ARGS, first, middle, column, columns, K_ARGS);                                   \
  tails_##lanes(A_ARGS, middle, block_rows, column, columns, K_ARGS);
#if PANEL == 48
        if (columns > 32) {
          ROWS(3)
          continue;
        }
        if (columns > 16) {
          ROWS(2)
          continue;
        }
#endif
        ROWS(1)
      }
      if (!more && (has_bias || activation || derivative))
        apply_epilogue(out, bias, y, has_bias, activation, derivative, n, row, row + block_rows,
                       first_column, end_column - first_column);
    }
  }
}

__kernel __attribute__((reqd_work_group_size(1, 1, 1)))
void gemm(ARGUMENTS)
{
  multiply_part(a, b, out, bias, y, wrapped, (int2)(get_global_id(0), get_global_id(1)));
}
