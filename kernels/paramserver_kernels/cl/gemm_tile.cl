/* Microkernel for tiles of TILE_ROWS rows by TILE_LANES * 16 columns; included once for each
 * TILE_LANES from 1 to 3.
 *
 * The accumulators stay in registers for one block of K (8 x 48 uses 24 of AVX-512's 32 registers,
 * 6 x 16 uses 12 of AVX2's 16). With `resume` they start from `out`, so every element is summed
 * sequentially over K in any tile. Rows past M reread the last row and are not stored. Columns
 * past N are zero in `packed`. `out` is in address space TILE_OUT and `a` in TILE_A (default
 * __global). The functions are named by TILE_NAME (default tiles_1 to tiles_3).
 *
 * If TILE_PREFETCH is 1, the first PREFETCH_TILES tiles of a panel also prefetch the next block to
 * pack: `next` is its start in B, and `stride` is the row stride of B.
 */

#ifndef TILE_A
#define TILE_A __global
#endif
#ifndef TILE_NAME
#define TILE_NAME(lanes) tiles_##lanes
#endif

#undef PREFETCH_LINE
#undef NEXT
#if TILE_PREFETCH
#define NEXT , const __global float *next, int stride
#define PREFETCH_LINE(line) prefetch_l2(LINE_OF_B(next, line, stride));
#else
#define NEXT
#define PREFETCH_LINE(line)
#endif

#undef EACH_LANE
#undef TILES
#if TILE_LANES == 1
#define EACH_LANE(X, i) X(i, 0)
#define TILES TILE_NAME(1)
#elif TILE_LANES == 2
#define EACH_LANE(X, i) X(i, 0) X(i, 1)
#define TILES TILE_NAME(2)
#else
#define EACH_LANE(X, i) X(i, 0) X(i, 1) X(i, 2)
#define TILES TILE_NAME(3)
#endif

static inline void TILES(
  const TILE_A float *a, const float *packed, TILE_OUT float *out, int m, int n, int k,
  int first_row, int end_row, int column, int columns, int k_first, int depth, bool resume NEXT)
{
  for (int row = first_row; row < end_row; row += TILE_ROWS) {
    const bool full = columns == TILE_LANES * 16 && row + TILE_ROWS <= m;
    TILE_OUT float *corner = out + (size_t)row * n + column;
#if A_PACKED
#define POINTER(i) const TILE_A float *a##i = a + (size_t)row * k + (size_t)k_first * TILE_ROWS + i;
#define A_STEP TILE_ROWS
#else
    /* Up to 4 remaining rows get a tile of 4, so a higher tile always has its first 5 rows. */
#define ROW(i) (TILE_ROWS > 4 && i < 5 ? row + i : min(row + i, m - 1))
#define POINTER(i) const TILE_A float *a##i = a + (size_t)ROW(i) * k + k_first;
#define A_STEP 1
#endif
    EACH_ROW(POINTER)

#define START(i, j) float16 sum##i##_##j = 0;
#define START_ROW(i) EACH_LANE(START, i)
    EACH_ROW(START_ROW)

    /* Indexing the accumulators would spill them, so edge tiles go through memory. */
    float edge[TILE_ROWS * TILE_LANES * 16] __attribute__((aligned(64)));
    const int rows = min(TILE_ROWS, m - row);
    if (resume && full) {
#define RESUME(i, j) sum##i##_##j = *(const TILE_OUT unaligned16 *)(corner + (size_t)i * n + j * 16);
#define RESUME_ROW(i) EACH_LANE(RESUME, i)
      EACH_ROW(RESUME_ROW)
    } else if (resume) {
      for (int i = 0; i < rows; i++)
        for (int x = 0; x < columns; x++) edge[i * TILE_LANES * 16 + x] = corner[(size_t)i * n + x];
#define RESUME_EDGE(i, j) sum##i##_##j = *(const float16 *)(edge + i * TILE_LANES * 16 + j * 16);
#define RESUME_EDGE_ROW(i) EACH_LANE(RESUME_EDGE, i)
      EACH_ROW(RESUME_EDGE_ROW)
    }

    /* Prefetch the next tile of `out`, whose first sums would otherwise wait for memory. A row of 16
     * columns spans two cache lines unless it is aligned. */
#define PREFETCH_OUT(i)                                                                            \
  prefetch_l1(corner + (size_t)(TILE_ROWS + i) * n);                                               \
  prefetch_l1(corner + (size_t)(TILE_ROWS + i) * n + 15);
#if PANEL == 16
    EACH_ROW(PREFETCH_OUT)
#endif
    /* The hardware does not predict the short rows of the next block of A. Each of a work-item's
     * eight panels prefetches two of their 16 cache lines. */
#define PREFETCH_A(i)                                                                              \
  prefetch_l2(a##i + (size_t)BLOCK_M * k + (uint)column % BLOCK_N * 2);                            \
  prefetch_l2(a##i + (size_t)BLOCK_M * k + (uint)column % BLOCK_N * 2 + 16);
#if PANEL == 16 && !A_PACKED
    if (k > BLOCK_K) { EACH_ROW(PREFETCH_A) }
#endif

#define FETCH(i, j) const float16 b##j = *(const float16 *)(b + j * 16);
#define ADD(i, j) sum##i##_##j += value##i * b##j;
#define ADD_ROW(i) const float value##i = a##i[step * A_STEP]; EACH_LANE(ADD, i)
#define ADD_STEP { EACH_LANE(FETCH, 0) EACH_ROW(ADD_ROW) step++; b += TILE_LANES * 16; }
    const uint first_line = (row - first_row) / TILE_ROWS * (depth / PREFETCH_TILES);
    const float *b = packed;
    long step = 0;
    while (step + UNROLL <= depth) {
      PREFETCH_LINE(first_line + (uint)step / PREFETCH_TILES)
#pragma unroll
      for (int i = 0; i < UNROLL; i++) ADD_STEP
    }
    while (UNROLL > 1 && step < depth) ADD_STEP

    if (full) {
#define SAVE(i, j) *(TILE_OUT unaligned16 *)(corner + (size_t)i * n + j * 16) = sum##i##_##j;
#define SAVE_ROW(i) EACH_LANE(SAVE, i)
      EACH_ROW(SAVE_ROW)
    } else {
#define SAVE_EDGE(i, j) *(float16 *)(edge + i * TILE_LANES * 16 + j * 16) = sum##i##_##j;
#define SAVE_EDGE_ROW(i) EACH_LANE(SAVE_EDGE, i)
      EACH_ROW(SAVE_EDGE_ROW)
      for (int i = 0; i < rows; i++)
        for (int x = 0; x < columns; x++) corner[(size_t)i * n + x] = edge[i * TILE_LANES * 16 + x];
    }
  }
}
