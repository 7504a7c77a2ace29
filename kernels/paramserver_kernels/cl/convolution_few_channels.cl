/* Direct convolution for AVX-512 CPUs (32 registers of 16 floats) with few input or output
 * channels. The algorithms and the input layout are those of convolution.cl, with two groups of
 * eight positions per vector.
 *
 * Register tiles have 20 accumulators. The weight gradient divides the minibatch into `splits`,
 * whose number depends only on the shape, and reduces their partial sums at the end.
 */

#define EACH_ROW(X) X(0) X(1) X(2) X(3) X(4)
#define TILE_ROWS 5
#define FOUR(X, i) X(i, 0) X(i, 1) X(i, 2) X(i, 3)
#define TWO_GROUPS(a, b) ((float16)(LOAD8(a), LOAD8(b)))

/* out[b,f,position] = activate(bias[f] + sum over k of w[f,k] * x[b, base + tap]).
 *
 * A work-item computes `per_thread` blocks of one image, each of four pairs of groups. A tile is
 * five filters by one block. If the output width is divisible by eight, a block is contiguous in
 * `out`.
 */
__kernel __attribute__((reqd_work_group_size(1, 1, 1)))
void convolve_few_channels(
  const VIEW float *x, const VIEW float *w, VIEW float *out, const VIEW float *bias,
  const __global int *taps, const __global int *bases, int has_bias, int activation, int image,
  int filters, int k, int oh, int ow, int per_thread)
{
  const int row_groups = (ow + 7) / 8, groups = oh * row_groups;
  const int first = get_global_id(0) * per_thread, end = min(first + per_thread, (groups + 7) / 8);
  x += (ulong)get_global_id(1) * image;
  out += (ulong)get_global_id(1) * filters * oh * ow;
  const bool flat = ow % 8 == 0;
  float sums[TILE_ROWS * 64] __attribute__((aligned(64)));
  for (int block = first; block < end; block++) {
    const int from = block * 8, last = min(from + 8, groups);
#define POINTER_PAIR(j)                                                                            \
  const __global float *one##j = x + bases[min(from + 2 * j, groups - 1)];                         \
  const __global float *two##j = x + bases[min(from + 2 * j + 1, groups - 1)];
    POINTER_PAIR(0) POINTER_PAIR(1) POINTER_PAIR(2) POINTER_PAIR(3)
    for (int f = 0; f < filters; f += TILE_ROWS) {
#define POINTER_ROW(i) const __global float *filter##i = w + (size_t)min(f + i, filters - 1) * k;
      EACH_ROW(POINTER_ROW)
#define START_PAIR(i, j) float16 pair##i##_##j = 0;
#define START_ROW(i) FOUR(START_PAIR, i)
      EACH_ROW(START_ROW)
      for (int step = 0; step < k; step++) {
        const int tap = taps[step];
#define FETCH_PAIR(j) const float16 b##j = TWO_GROUPS(one##j + tap, two##j + tap);
        FETCH_PAIR(0) FETCH_PAIR(1) FETCH_PAIR(2) FETCH_PAIR(3)
#define ADD_PAIR(i, j) pair##i##_##j += value * b##j;
#define ADD_ROW(i) { const float value = filter##i[step]; FOUR(ADD_PAIR, i) }
        EACH_ROW(ADD_ROW)
      }
#define SAVE_PAIR(i, j) *(float16 *)(sums + i * 64 + j * 16) = pair##i##_##j;
#define SAVE_ROW(i) FOUR(SAVE_PAIR, i)
      EACH_ROW(SAVE_ROW)
      for (int i = f; i < min(f + TILE_ROWS, filters); i++) {
        const float grad = has_bias ? bias[i] : 0;
        __global float *plane = out + (size_t)i * oh * ow;
        if (flat) {
          for (int group = from; group < last; group += 2) {
            const float16 value = *(const float16 *)(sums + (i - f) * 64 + (group - from) * 8) + grad;
            store_partial(plane + group * 8, activate_16(value, activation), (groups - group) * 8);
          }
          continue;
        }
        for (int group = from; group < last; group += 2) {
          const float16 value = *(const float16 *)(sums + (i - f) * 64 + (group - from) * 8) + grad;
          float lanes[16] __attribute__((aligned(64)));
          *(float16 *)lanes = activate_16(value, activation);
          for (int lane = 0; lane < 16 && group + lane / 8 < last; lane++) {
            const int y = (group + lane / 8) / row_groups, column = (group + lane / 8) % row_groups * 8;
            if (column + lane % 8 < ow) plane[y * ow + column + lane % 8] = lanes[lane];
          }
        }
      }
    }
  }
}

/* sums[split][filter][k] of grad_output[b,f,position] * x[b, base + tap], followed by the split's
 * bias gradient.
 *
 * The rows of grad_output are zero-padded to whole groups. A work-item computes `per_thread` tiles
 * of four filters by five taps over one split of `images` images, `block` images at a time. Each
 * sum is accumulated in sixteen lanes and then reduced pairwise.
 */
__kernel __attribute__((reqd_work_group_size(1, 1, 1)))
void backward_filter_few_channels(
  const VIEW float *x, const VIEW float *grad_output, __global float *sums,
  const __global int *taps, const __global int *bases, int has_grad_bias, int image, int filters,
  int k, int groups, int batch, int images, int block, int per_thread)
{
  const int fives = (k + 4) / 5, tiles = (filters + 3) / 4 * fives, stride = groups * 8;
  const int tile_first = get_global_id(0) * per_thread, tile_end = min(tile_first + per_thread, tiles);
  const int split_first = get_global_id(1) * images, split_end = min(split_first + images, batch);
  sums += get_global_id(1) * (size_t)filters * (k + 1);
  for (int b_first = split_first; b_first < split_end; b_first += block) {
    const int b_end = min(b_first + block, split_end);
    const bool resume = b_first > split_first;
    for (int tile = tile_first; tile < tile_end; tile++) {
      const int f = tile / fives * 4, step = tile % fives * 5;
#define TAP(i) const int t##i = taps[min(step + i, k - 1)];
      EACH_ROW(TAP)
      EACH_ROW(START_ROW)
      for (int b = b_first; b < b_end; b++) {
        const __global float *in = x + (ulong)b * image;
        const __global float *grad = grad_output + (ulong)b * filters * stride;
#define POINTER_FILTER(j)                                                                          \
  const __global float *grad##j = grad + (size_t)min(f + j, filters - 1) * stride;
        POINTER_FILTER(0) POINTER_FILTER(1) POINTER_FILTER(2) POINTER_FILTER(3)
        int group = 0;
        for (; group + 2 <= groups; group += 2) {
          const __global float *one = in + bases[group], *two = in + bases[group + 1];
#define FETCH_GRAD(j) const float16 b##j = LOAD16(grad##j + group * 8);
          FETCH_GRAD(0) FETCH_GRAD(1) FETCH_GRAD(2) FETCH_GRAD(3)
#define ADD_TAPS(i) { const float16 value = TWO_GROUPS(one + t##i, two + t##i); FOUR(ADD_PAIR, i) }
          EACH_ROW(ADD_TAPS)
        }
        if (group < groups) {
          const __global float *one = in + bases[group];
#define FETCH_LAST(j) const float16 b##j = (float16)(LOAD8(grad##j + group * 8), (float8)0);
          FETCH_LAST(0) FETCH_LAST(1) FETCH_LAST(2) FETCH_LAST(3)
#define ADD_LAST(i) { const float16 value = TWO_GROUPS(one + t##i, one + t##i); FOUR(ADD_PAIR, i) }
          EACH_ROW(ADD_LAST)
        }
      }
#define REDUCE(i, j)                                                                               \
  if (step + i < k && f + j < filters) {                                                           \
    __global float *to = sums + (size_t)(f + j) * k + step + i;                                    \
    const float value = sum_16(pair##i##_##j);                                                     \
    *to = resume ? *to + value : value;                                                            \
  }
#define REDUCE_ROW(i) FOUR(REDUCE, i)
      EACH_ROW(REDUCE_ROW)
      if (has_grad_bias && step == 0)
        for (int i = f; i < min(f + 4, filters); i++) {
          float8 sum = 0;
          for (int b = b_first; b < b_end; b++) {
            const __global float *grad = grad_output + ((ulong)b * filters + i) * stride;
            for (int position = 0; position < stride; position += 8) sum += LOAD8(grad + position);
          }
          __global float *to = sums + (size_t)filters * k + i;
          *to = (resume ? *to : 0) + sum_16((float16)(sum, (float8)0));
        }
    }
  }
}

/* Reduce the splits' partial sums into out[f,k] and the bias gradient. An item is one element; the
 * last `filters` items are the bias gradient. */
__kernel void reduce_splits(
  const __global float *sums, VIEW float *out, VIEW float *grad_bias, int splits, int filters,
  int k, ulong items, int per_thread)
{
  const size_t size = (size_t)filters * k, split_size = size + filters;
  EACH_ITEM(item)
  {
    float sum = sums[item];
    for (int i = 1; i < splits; i++) sum += sums[item + i * split_size];
    if (item < size)
      out[item] = sum;
    else
      grad_bias[item - size] = sum;
  }
}
