/* GEMM for GPUs. A 16 x 16 work-group computes a 64 x 64 tile through local memory.
 *
 * Each work-item holds 4 x 4 accumulators, 16 apart, so that memory accesses coalesce. Every
 * element is summed sequentially over K; edges are zero-padded. The first row of work-items in the
 * first row of work-groups also computes the column sums of b.
 */

#define GROUP_SIDE 16
#define GROUP_TILE 64

__kernel __attribute__((reqd_work_group_size(GROUP_SIDE, GROUP_SIDE, 1)))
void gemm(ARGUMENTS)
{
  UNPACK_ARGUMENTS
  /* One column of padding avoids bank conflicts. */
  __local float tile_a[GROUP_SIDE][GROUP_TILE + 1], tile_b[GROUP_SIDE][GROUP_TILE + 1];
  const int x = get_local_id(0), y_local = get_local_id(1), item = y_local * GROUP_SIDE + x;
  const int row = get_group_id(1) * GROUP_TILE, column = get_group_id(0) * GROUP_TILE;
  float sum[4][4] = {{0}}, total[4] = {0};
  const bool owns_sums = has_column_sums && row == 0 && y_local == 0;

  for (int k_first = 0; k_first < k; k_first += GROUP_SIDE) {
    for (int i = item; i < GROUP_SIDE * GROUP_TILE; i += GROUP_SIDE * GROUP_SIDE) {
#if A_TRANSPOSED
      const int a_step = i / GROUP_TILE, a_row = i % GROUP_TILE;
      const size_t a_index = (size_t)(k_first + a_step) * m + row + a_row;
#else
      const int a_step = i % GROUP_SIDE, a_row = i / GROUP_SIDE;
      const size_t a_index = (size_t)(row + a_row) * k + k_first + a_step;
#endif
      tile_a[a_step][a_row] = row + a_row < m && k_first + a_step < k ? a[a_index] : 0.0f;
#if B_TRANSPOSED
      const int b_step = i % GROUP_SIDE, b_column = i / GROUP_SIDE;
      const size_t b_index = (size_t)(column + b_column) * k + k_first + b_step;
#else
      const int b_step = i / GROUP_TILE, b_column = i % GROUP_TILE;
      const size_t b_index = (size_t)(k_first + b_step) * n + column + b_column;
#endif
      tile_b[b_step][b_column] = column + b_column < n && k_first + b_step < k ? b[b_index] : 0.0f;
    }
    barrier(CLK_LOCAL_MEM_FENCE);
    if (owns_sums)
      for (int step = 0; step < GROUP_SIDE; step++)
        for (int j = 0; j < 4; j++) total[j] += tile_b[step][x + j * GROUP_SIDE];
    for (int step = 0; step < GROUP_SIDE; step++) {
      float from_a[4], from_b[4];
      for (int i = 0; i < 4; i++) from_a[i] = tile_a[step][y_local + i * GROUP_SIDE];
      for (int j = 0; j < 4; j++) from_b[j] = tile_b[step][x + j * GROUP_SIDE];
      for (int i = 0; i < 4; i++)
        for (int j = 0; j < 4; j++) sum[i][j] += from_a[i] * from_b[j];
    }
    barrier(CLK_LOCAL_MEM_FENCE);
  }

  if (owns_sums)
    for (int j = 0; j < 4; j++)
      if (column + x + j * GROUP_SIDE < n) bias[column + x + j * GROUP_SIDE] = total[j];
  for (int i = 0; i < 4; i++)
    for (int j = 0; j < 4; j++) {
      const int r = row + y_local + i * GROUP_SIDE, c = column + x + j * GROUP_SIDE;
      if (r < m && c < n) {
        float value = sum[i][j];
        if (has_bias) value += bias[c];
        value = activate_1(value, activation);
        if (derivative) value = backward_1(value, y[(size_t)r * n + c], derivative);
        out[(size_t)r * n + c] = value;
      }
    }
}
