/* Convolution for GPUs as an implicit GEMM, tiled in local memory.
 *
 * Compiled once per PASS. A 16 x 16 work-group computes a 64 x 64 tile. Each work-item holds 4 x 4
 * accumulators, 16 apart, so that memory accesses coalesce. `bases` holds each output position's
 * offset in an image of x, and `taps` each tap's offset from there, as in convolution.cl with a
 * group size of one.
 *
 *   PASS 0: out[f, (b,p)]   = sum over k=(c,tap) of w[f,k] * x[b, base + tap]
 *   PASS 1: out[c, (b,y,x)] = sum over (f,tap) of w[f,(c,tap)] * grad_output[b,f, p(y,x,tap)]
 *   PASS 2: out[f, k]       = sum over (b,p) of grad_output[b,f,p] * x[b, base + tap], split-K;
 *           with has_bias, followed by each split's bias gradient
 *
 * Every element is summed sequentially.
 */

#define GROUP_SIDE 16
#define GROUP_TILE 64

#define SHAPE                                                                                      \
  int m, int n, int total, int batch, int channels, int filters, int window, int positions,        \
    int image, int h, int w, int oh, int ow, int window_x, int stride_y, int stride_x, int pad_y,  \
      int pad_x, int dilation_y, int dilation_x
#define SHAPE_ARGS                                                                                 \
  m, n, total, batch, channels, filters, window, positions, image, h, w, oh, ow, window_x,         \
    stride_y, stride_x, pad_y, pad_x, dilation_y, dilation_x

static inline float load_a(const __global float *a, int row, int step, SHAPE)
{
#if PASS == 0
  return a[(size_t)row * total + step];
#elif PASS == 1
  return a[((size_t)(step / window) * channels + row) * window + step % window];
#else
  return a[((size_t)(step / positions) * filters + row) * positions + step % positions];
#endif
}

static inline float load_b(
  const __global float *b, const __global int *taps, const __global int *bases, int step,
  int column, SHAPE)
{
#if PASS == 0
  return b[(size_t)(column / positions) * image + bases[column % positions] + taps[step]];
#elif PASS == 1
  const int f = step / window, tap = step % window;
  const int in = column / (h * w), y = column % (h * w) / w, x = column % w;
  const int from_y = y + pad_y - tap / window_x * dilation_y, oy = from_y / stride_y;
  const int from_x = x + pad_x - tap % window_x * dilation_x, ox = from_x / stride_x;
  if (from_y < 0 || from_x < 0 || from_y % stride_y || from_x % stride_x || oy >= oh || ox >= ow)
    return 0;
  return b[(((size_t)in * filters + f) * oh + oy) * ow + ox];
#else
  return b[(size_t)(step / positions) * image + bases[step % positions] + taps[column]];
#endif
}

__kernel __attribute__((reqd_work_group_size(GROUP_SIDE, GROUP_SIDE, 1)))
void implicit_gemm(
  const VIEW float *a, const VIEW float *b, VIEW float *out, const VIEW float *other,
  const __global int *taps, const __global int *bases, int has_bias, int function, int split, SHAPE)
{
  /* One column of padding avoids bank conflicts. */
  __local float tile_a[GROUP_SIDE][GROUP_TILE + 1], tile_b[GROUP_SIDE][GROUP_TILE + 1];
  const int x = get_local_id(0), y = get_local_id(1), item = y * GROUP_SIDE + x;
  const int row = get_group_id(1) * GROUP_TILE, column = get_group_id(0) * GROUP_TILE;
  const int begin = get_group_id(2) * split, end = min(begin + split, total);
  float sum[4][4] = {{0}};
#if PASS == 2
  const bool owns_sums = has_bias && column == 0 && x == 0;
  float grad_bias[4] = {0};
#endif

  for (int first = begin; first < end; first += GROUP_SIDE) {
    for (int i = item; i < GROUP_SIDE * GROUP_TILE; i += GROUP_SIDE * GROUP_SIDE) {
      /* Adjacent work-items read along the steps of a, and along the image positions of b. */
      const int a_step = i % GROUP_SIDE, a_row = i / GROUP_SIDE;
      const int b_step = PASS == 2 ? a_step : i / GROUP_TILE;
      const int b_column = PASS == 2 ? a_row : i % GROUP_TILE;
      tile_a[a_step][a_row] = row + a_row < m && first + a_step < end
        ? load_a(a, row + a_row, first + a_step, SHAPE_ARGS) : 0.0f;
      tile_b[b_step][b_column] = column + b_column < n && first + b_step < end
        ? load_b(b, taps, bases, first + b_step, column + b_column, SHAPE_ARGS) : 0.0f;
    }
    barrier(CLK_LOCAL_MEM_FENCE);
#if PASS == 2
    if (owns_sums)
      for (int step = 0; step < GROUP_SIDE; step++)
        for (int i = 0; i < 4; i++) grad_bias[i] += tile_a[step][y + i * GROUP_SIDE];
#endif
    for (int step = 0; step < GROUP_SIDE; step++) {
      float from_a[4], from_b[4];
      for (int i = 0; i < 4; i++) from_a[i] = tile_a[step][y + i * GROUP_SIDE];
      for (int j = 0; j < 4; j++) from_b[j] = tile_b[step][x + j * GROUP_SIDE];
      for (int i = 0; i < 4; i++)
        for (int j = 0; j < 4; j++) sum[i][j] += from_a[i] * from_b[j];
    }
    barrier(CLK_LOCAL_MEM_FENCE);
  }

#if PASS == 2
  __global float *totals = out + (size_t)get_num_groups(2) * m * n + (size_t)get_group_id(2) * m;
  if (owns_sums)
    for (int i = 0; i < 4; i++)
      if (row + y + i * GROUP_SIDE < m) totals[row + y + i * GROUP_SIDE] = grad_bias[i];
#endif
  for (int i = 0; i < 4; i++)
    for (int j = 0; j < 4; j++) {
      const int r = row + y + i * GROUP_SIDE, c = column + x + j * GROUP_SIDE;
      if (r >= m || c >= n) continue;
      float value = sum[i][j];
#if PASS == 0
      if (has_bias) value += other[r];
      out[((size_t)(c / positions) * filters + r) * positions + c % positions] =
        activate_1(value, function);
#elif PASS == 1
      const size_t to = ((size_t)(c / (h * w)) * channels + r) * h * w + c % (h * w);
      out[to] = function ? backward_1(value, other[to], function) : value;
#else
      out[((size_t)get_group_id(2) * m + r) * n + c] = value;
#endif
    }
}

#if PASS == 0
/* Copy planes [h,w] of x to `out`, with a border of zeros. An item is one element of `out`. */
__kernel void pad(
  const VIEW float *x, __global float *out, int h, int w, int pad_y, int pad_x, ulong items)
{
  const ulong item = get_global_id(0);
  if (item >= items) return;
  const int width = w + 2 * pad_x, size = (h + 2 * pad_y) * width, at = item % size;
  const int row = at / width - pad_y, column = at % width - pad_x;
  const bool inside = row >= 0 && row < h && column >= 0 && column < w;
  out[item] = inside ? x[(item / size * h + row) * w + column] : 0;
}
#endif

#if PASS == 2
/* Sum the splits of out[size] in order, and those of the bias gradient sums[filters] if there are
 * more than `size` items. An item is one element. */
__kernel void reduce_splits(
  const __global float *partials, VIEW float *out, VIEW float *sums, int count, int filters,
  ulong size, ulong items)
{
  const ulong item = get_global_id(0);
  if (item >= items) return;
  const bool is_bias = item >= size;
  const ulong stride = is_bias ? filters : size;
  const __global float *from = is_bias ? partials + count * size + (item - size) : partials + item;
  float sum = 0;
  for (int split = 0; split < count; split++) sum += from[split * stride];
  if (is_bias) sums[item - size] = sum;
  else out[item] = sum;
}
#endif
