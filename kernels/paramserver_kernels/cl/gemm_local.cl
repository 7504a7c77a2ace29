/* GEMM for GPUs. A work-group of 16 x 16 work-items computes a square tile through local memory.
 *
 * The tile has GROUP_TILE rows. Each work-item holds SHARE x SHARE accumulators, 16 apart, so that
 * memory accesses coalesce. Edges are zero-padded. The first row of work-items of the first row of
 * tiles also computes the column sums of b.
 *
 * K is cut into slices. Each slice is summed sequentially, and the slices' sums are added in order:
 * either by the same work-group, or by add_slices if the launch has a work-group for each slice
 * (split-K). opencl/gemm_gpu.py explains why both must give the same bits. `partials` is
 * [slices, m + 1, n], with the column sums as the last row.
 */

#define GROUP_SIDE 16
#define SHARE (GROUP_TILE / GROUP_SIDE)
#define EACH(i) _Pragma("unroll") for (int i = 0; i < SHARE; i++)

/* Apply the epilogue to `value`, and store it in row r and column c of the output. */
#define FINISH(value, r, c)                                                                        \
  {                                                                                                \
    const size_t at = (size_t)(r) * n + (c);                                                       \
    const float result = activate_1(has_bias ? value + bias[c] : value, activation);               \
    out[at] = derivative ? backward_1(result, y[at], derivative) : result;                         \
  }

/* Load the steps from `k_first` of the lines from `first` into tile[step][line]. A line is a row of
 * op(a) or a column of op(b). Adjacent work-items read adjacent elements, which are the steps of one
 * line if ALONG_K. */
#define LOAD_TILE(tile, from, first, lines, ALONG_K)                                               \
  EACH(i) {                                                                                        \
    const int at = item + i * GROUP_SIDE * GROUP_SIDE;                                             \
    const int step = ALONG_K ? at % GROUP_SIDE : at / GROUP_TILE;                                  \
    const int line = ALONG_K ? at / GROUP_SIDE : at % GROUP_TILE;                                  \
    const size_t index = ALONG_K ? (size_t)(first + line) * k + k_first + step                     \
                                 : (size_t)(k_first + step) * lines + first + line;                \
    tile[step][line] = first + line < lines && k_first + step < k ? from[index] : 0.0f;            \
  }

/* The first dimension of the launch has a work-group for each tile. The second has one for each
 * slice, or only one. */
__kernel __attribute__((reqd_work_group_size(GROUP_SIDE * GROUP_SIDE, 1, 1)))
void gemm(ARGUMENTS, __global float *partials)
{
  UNPACK_ARGUMENTS
  /* One column of padding avoids bank conflicts. */
  __local float tile_a[GROUP_SIDE][GROUP_TILE + 1], tile_b[GROUP_SIDE][GROUP_TILE + 1];
  const int item = get_local_id(0), x = item % GROUP_SIDE, y_local = item / GROUP_SIDE;
  const int tile = get_group_id(0), across = (n + GROUP_TILE - 1) / GROUP_TILE;
  const int row = tile / across * GROUP_TILE, column = tile % across * GROUP_TILE;
  const bool is_split = get_num_groups(1) > 1;
  const bool owns_sums = has_column_sums && row == 0 && y_local == 0;
  const int slice = scalars.sb, begin = get_group_id(1) * slice;
  const int end = is_split ? min(begin + slice, k) : k;
  float total[SHARE][SHARE] = {{0}}, column_total[SHARE] = {0};

  for (int slice_first = begin; slice_first < end; slice_first += slice) {
    float sum[SHARE][SHARE] = {{0}}, column_sum[SHARE] = {0};
    for (int k_first = slice_first; k_first < min(slice_first + slice, k); k_first += GROUP_SIDE) {
      LOAD_TILE(tile_a, a, row, m, !A_TRANSPOSED)
      LOAD_TILE(tile_b, b, column, n, B_TRANSPOSED)
      barrier(CLK_LOCAL_MEM_FENCE);
      if (owns_sums)
        for (int step = 0; step < GROUP_SIDE; step++)
          EACH(j) column_sum[j] += tile_b[step][x + j * GROUP_SIDE];
      for (int step = 0; step < GROUP_SIDE; step++) {
        float from_a[SHARE], from_b[SHARE];
        EACH(i) from_a[i] = tile_a[step][y_local + i * GROUP_SIDE];
        EACH(j) from_b[j] = tile_b[step][x + j * GROUP_SIDE];
        EACH(i) EACH(j) sum[i][j] += from_a[i] * from_b[j];
      }
      barrier(CLK_LOCAL_MEM_FENCE);
    }
    EACH(j) column_total[j] += column_sum[j];
    EACH(i) EACH(j) total[i][j] += sum[i][j];
  }

  const size_t first_row = get_group_id(1) * (m + (size_t)1);
  EACH(j) {
    const int c = column + x + j * GROUP_SIDE;
    if (owns_sums && c < n) {
      if (is_split) partials[(first_row + m) * n + c] = column_total[j];
      else bias[c] = column_total[j];
    }
    EACH(i) {
      const int r = row + y_local + i * GROUP_SIDE;
      if (r < m && c < n) {
        if (is_split) partials[(first_row + r) * n + c] = total[i][j];
        else FINISH(total[i][j], r, c)
      }
    }
  }
}

/* Finish a split GEMM. An item is one element of the output, or of the column sums. */
__kernel void add_slices(ARGUMENTS, const __global float *partials)
{
  UNPACK_ARGUMENTS
  const int item = get_global_id(0), slice = scalars.sb;
  if (item >= (m + has_column_sums) * n) return;
  float total = 0;
  for (int first = 0; first < k; first += slice, partials += (m + 1) * n) total += partials[item];
  if (item >= m * n) bias[item % n] = total;
  else FINISH(total, item / n, item % n)
}
