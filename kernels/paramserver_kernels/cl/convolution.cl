/* Direct convolution for CPU devices, without an im2col matrix.
 *
 * A group is eight adjacent positions of an output row, and an image has `groups` of them. For
 * each filter tap a group reads eight adjacent elements of x. `bases` holds each group's offset in
 * an image, and `taps` each tap's offset from there (indexed by k = c * window + tap), so a single
 * loop over k suffices. With padding, a horizontal stride, or an output width not divisible by
 * eight, `pad` first copies x into a zero-padded layout whose columns are deinterleaved by the
 * stride, so that each tap's elements are contiguous. A group may extend past its row; those lanes
 * are not stored, or are multiplied by zero. The summation order is independent of the number of
 * work-items.
 *
 * Register tiles have 12 float8 accumulators, for 16 registers (AVX2).
 */

#define EACH_ROW(X) X(0) X(1) X(2) X(3) X(4) X(5)
#define ROWS 6

/* Multiply `count` gradients by the derivative of the activation whose output is y. */
static inline void apply_derivative(
  __global float *grad, const __global float *y, int count, int derivative)
{
  int x = 0;
  EACH_16(x, count) STORE16(grad + x, backward_16(LOAD16(grad + x), LOAD16(y + x), derivative));
  for (; x < count; x++) grad[x] = backward_1(grad[x], y[x], derivative);
}

/* The inverse of `pad`, fused with the derivative of the activation whose output is y. */
__kernel void unpad(
  const __global float *x, VIEW float *out, const VIEW float *y_data, int h, int w, int padded_h,
  int row, int run, int phases, int pad_y, int pad_x, int derivative, ulong items, int per_thread)
{
  EACH_ITEM(item) {
    const __global float *from = x + item * padded_h * row;
    __global float *to = out + item * h * w;
    for (int y = 0; y < h; y++) {
      const __global float *line = from + (y + pad_y) * row;
      int column = 0;
      for (; phases == 1 && column + 8 <= w; column += 8)
        STORE8(to + y * w + column, LOAD8(line + pad_x + column));
      for (; column < w; column++)
        to[y * w + column] = line[(column + pad_x) % phases * run + (column + pad_x) / phases];
    }
    if (derivative) apply_derivative(to, y_data + item * h * w, h * w, derivative);
  }
}

/* Transpose w[filters,k] into out[k,filters]. An item is one row of out. */
__kernel void transpose_weights(
  const VIEW float *w, __global float *out, int filters, int k, ulong items, int per_thread)
{
  EACH_ITEM(item)
    for (int f = 0; f < filters; f++) out[item * filters + f] = w[(ulong)f * k + item];
}

#define START(i) float8 sum##i##_0 = 0, sum##i##_1 = 0;
#define ADD(i) { const float a = w##i[step]; sum##i##_0 += a * b0; sum##i##_1 += a * b1; }

/* Return the first `count` lanes at `from`, and zero in the others. */
static inline float8 load8(const __global float *from, int count)
{
  return count >= 8 ? LOAD8(from) : load_partial(from, count).lo;
}

static inline void store8(__global float *to, float8 value, int count)
{
  if (count >= 8) {
    STORE8(to, value);
    return;
  }
  float lanes[8] __attribute__((aligned(32)));
  *(float8 *)lanes = value;
#pragma unroll
  for (int x = 0; x < 7; x++)
    if (x < count) to[x] = lanes[x];
}

/* Sum `depth` taps of the first `rows` filters of w[filters,k] over one packed pair of groups. With
 * `resume`, continue from `sums`. `rows` must be a constant, so that the sums stay in registers.
 * Rows past `filters` repeat the last filter. */
INLINE void sum_tile(
  const float8 *packed, const __global float *w, int filters, int k, int depth, int rows,
  bool resume, float16 *sums)
{
#define POINTER(i) const __global float *w##i = w + (ulong)min(i, filters - 1) * k;
  EACH_ROW(POINTER)
  EACH_ROW(START)
#define RESUME(i) if (i < min(rows, filters)) { sum##i##_0 = sums[i].lo; sum##i##_1 = sums[i].hi; }
  if (resume) {
    EACH_ROW(RESUME)
  }
#pragma unroll 4
  for (int step = 0; step < depth; step++, packed += 2) {
    const float8 b0 = packed[0], b1 = packed[1];
#define ADD_ROW(i) if (i < rows) ADD(i)
    EACH_ROW(ADD_ROW)
  }
#define SAVE(i) if (i < rows) sums[i] = (float16)(sum##i##_0, sum##i##_1);
  EACH_ROW(SAVE)
}

/* The packed input holds BLOCK_K taps (72 KiB), of one pair or of up to BLOCK_PAIRS together. */
#define BLOCK_K 1152
#define BLOCK_PAIRS 8

/* out[b,f,position] = activate(bias[f] + sum over k of w[f,k] * x[b, base + tap]).
 *
 * A work-item computes `per_thread` pairs of groups of one image. A tile is six filters by one
 * pair, or four filters where that wastes fewer rows. The inputs of a few pairs are first packed
 * into private memory, because every filter reads them again, and in x they are scattered and
 * unaligned. Each block of BLOCK_K taps continues the sums that the previous block left in `out`.
 */
__kernel __attribute__((reqd_work_group_size(1, 1, 1)))
void convolve(
  const VIEW float *x, const VIEW float *w, VIEW float *out, const VIEW float *bias,
  const __global int *taps, const __global int *bases, int has_bias, int activation, int image,
  int filters, int k, int oh, int ow, int per_thread)
{
  const int row_groups = (ow + 7) / 8, groups = oh * row_groups;
  const int first = get_global_id(0) * per_thread, end = min(first + per_thread, (groups + 1) / 2);
  const size_t plane = (size_t)oh * ow;
  x += (ulong)get_global_id(1) * image;
  out += get_global_id(1) * filters * plane;
  float8 packed[2 * BLOCK_K];
  int positions[2 * BLOCK_PAIRS], counts[2 * BLOCK_PAIRS];
  const int block = min(BLOCK_PAIRS, BLOCK_K / min(k, BLOCK_K));
  for (int pair = first; pair < end; pair += block)
    for (int k_first = 0; k_first < k; k_first += BLOCK_K) {
      const int block_groups = 2 * min(block, end - pair), depth = min(BLOCK_K, k - k_first);
      const bool resume = k_first > 0, last = k_first + depth == k;
      for (int i = 0; i < block_groups; i++) {
        const int group = min(2 * pair + i, groups - 1), column = group % row_groups * 8;
        positions[i] = group / row_groups * ow + column;
        counts[i] = ow - column;
      }
      for (int one = 0; one < block_groups; one += 2) {
        const __global float *x_one = x + bases[2 * pair + one];
        const __global float *x_two = x + bases[min(2 * pair + one + 1, groups - 1)];
        float8 *to = packed + one * depth;
        for (int step = k_first; step < k_first + depth; step++, to += 2) {
          to[0] = LOAD8(x_one + taps[step]);
          to[1] = LOAD8(x_two + taps[step]);
        }
      }
      for (int f = 0, rows; f < filters; f += rows) {
        const int left = filters - f;
        const __global float *weights = w + (ulong)f * k + k_first;
        /* Two tiles of four rows cost less than one of six and one of four. */
        rows = left == 7 || left == 8 ? 4 : min(left, ROWS);
        for (int one = 0, two = 1; one < block_groups; one += 2, two += 2) {
          __global float *to_one = out + f * plane + positions[one];
          __global float *to_two = out + f * plane + positions[two];
          float16 sums[ROWS];
          for (int i = 0; resume && i < rows; i++)
            sums[i] = (float16)(load8(to_one + i * plane, counts[one]),
                                load8(to_two + i * plane, counts[two]));
          if (rows > 4) sum_tile(packed + one * depth, weights, left, k, depth, ROWS, resume, sums);
          else sum_tile(packed + one * depth, weights, left, k, depth, 4, resume, sums);
          for (int i = 0; i < rows; i++) {
            const float shift = has_bias ? bias[f + i] : 0;
            const float16 value = last ? activate_16(sums[i] + shift, activation) : sums[i];
            store8(to_one + i * plane, value.lo, counts[one]);
            store8(to_two + i * plane, value.hi, counts[two]);
          }
        }
      }
    }
}

static inline void add8(__global float *to, float8 value, int count)
{
  if (count >= 8) {
    STORE8(to, LOAD8(to) + value);
    return;
  }
  float lanes[8];
  *(float8 *)lanes = value;
  for (int x = 0; x < count; x++) to[x] += lanes[x];
}

/* out[b,c,base + tap] += sum over f of w[f,k] * grad_output[b,f,position], for each k of channel
 * c.
 *
 * `transposed` is w as [k,filters]; the rows of grad_output are padded to whole groups. A
 * work-item computes six channels of one image. A tile is six channels by one pair of groups, so
 * its rows write to different feature maps. `block` pairs of grad_output stay in cache across all
 * taps. If out is the final gradient rather than the padded layout, the derivative is applied at
 * the end.
 */
__kernel __attribute__((reqd_work_group_size(1, 1, 1)))
void convolve_backward_data(
  const VIEW float *grad_output, const __global float *transposed, VIEW float *out,
  const VIEW float *y, const __global int *taps, const __global int *bases, int derivative,
  int channels, int plane, int filters, int window, int oh, int ow, int block)
{
  const int row_groups = (ow + 7) / 8, groups = oh * row_groups, pairs = (groups + 1) / 2;
  const int c = get_global_id(0) * ROWS, tile_rows = min(ROWS, channels - c);
  const ulong begin = ((ulong)get_global_id(1) * channels + c) * plane;
  const int stride = groups * 8;
  grad_output += (ulong)get_global_id(1) * filters * stride;
  out += begin;
  for (int position = 0; position < tile_rows * plane; position++) out[position] = 0;
  for (int first = 0; first < pairs; first += block) {
    const int end = min(first + block, pairs);
    for (int tap = 0; tap < window; tap++) {
#define POINTER_TRANSPOSED(i)                                                                      \
  const __global float *w##i = transposed + ((ulong)min(c + i, channels - 1) * window + tap) * filters;
      EACH_ROW(POINTER_TRANSPOSED)
      __global float *to = out + taps[tap];
      for (int pair = first; pair < end; pair++) {
        const int one = 2 * pair, two = min(one + 1, groups - 1);
        const __global float *d_one = grad_output + one * 8, *d_two = grad_output + two * 8;
        EACH_ROW(START)
        for (int step = 0; step < filters; step++) {
          const float8 b0 = LOAD8(d_one + (size_t)step * stride);
          const float8 b1 = LOAD8(d_two + (size_t)step * stride);
          EACH_ROW(ADD)
        }
        const int count_one = ow - one % row_groups * 8;
        const int count_two = two == one ? 0 : ow - two % row_groups * 8;
#define SCATTER(i)                                                                                 \
  if (i < tile_rows) {                                                                             \
    add8(to + i * plane + bases[one], sum##i##_0, count_one);                                      \
    add8(to + i * plane + bases[two], sum##i##_1, count_two);                                      \
  }
        EACH_ROW(SCATTER)
      }
    }
  }
  if (derivative) apply_derivative(out, y + begin, tile_rows * plane, derivative);
}

static inline float sum8(float8 value)
{
  const float4 four = value.lo + value.hi;
  const float2 two = four.lo + four.hi;
  return two.x + two.y;
}

/* out[f,k] = sum over b and position of grad_output[b,f,position] * x[b, base + tap].
 *
 * The rows of grad_output are zero-padded to whole groups. A work-item computes three filters for
 * `per_thread` quads of k. A tile is three filters by four taps, each accumulated in eight lanes
 * over `block` images and then reduced pairwise. The first work-item of each three filters also
 * computes their bias gradient.
 */
__kernel __attribute__((reqd_work_group_size(1, 1, 1)))
void convolve_backward_filter(
  const VIEW float *x, const VIEW float *grad_output, VIEW float *out, VIEW float *sums,
  const __global int *taps, const __global int *bases, int has_grad_bias, int image, int filters,
  int k, int groups, int batch, int block, int per_thread)
{
  const int f = get_global_id(0) * 3, quads = (k + 3) / 4, stride = groups * 8;
  const int quad_first = get_global_id(1) * per_thread, quad_end = min(quad_first + per_thread, quads);
  const int f1 = min(f + 1, filters - 1), f2 = min(f + 2, filters - 1);
  for (int b_first = 0; b_first < batch; b_first += block) {
    const int b_end = min(b_first + block, batch);
    if (has_grad_bias && quad_first == 0)
      for (int i = f; i < min(f + 3, filters); i++) {
        float8 sum = 0;
        for (int b = b_first; b < b_end; b++) {
          const __global float *grad = grad_output + ((ulong)b * filters + i) * stride;
          for (int position = 0; position < stride; position += 8) sum += LOAD8(grad + position);
        }
        sums[i] = (b_first ? sums[i] : 0) + sum8(sum);
      }
    for (int quad = quad_first; quad < quad_end; quad++) {
      const int step = quad * 4, last = k - 1;
      const int t0 = taps[step], t1 = taps[min(step + 1, last)];
      const int t2 = taps[min(step + 2, last)], t3 = taps[min(step + 3, last)];
#define EACH_CELL(X, i) X(i, 0) X(i, 1) X(i, 2) X(i, 3)
#define EACH_FILTER(X) EACH_CELL(X, 0) EACH_CELL(X, 1) EACH_CELL(X, 2)
#define START_CELL(i, j) float8 cell##i##_##j = 0;
      EACH_FILTER(START_CELL)
      for (int b = b_first; b < b_end; b++) {
        const __global float *in = x + (ulong)b * image;
        const __global float *grad = grad_output + (ulong)b * filters * stride;
        const __global float *grad0 = grad + (size_t)f * stride, *grad1 = grad + (size_t)f1 * stride;
        const __global float *grad2 = grad + (size_t)f2 * stride;
        const __global float *in0 = in + t0, *in1 = in + t1, *in2 = in + t2, *in3 = in + t3;
        for (int group = 0; group < groups; group++) {
          const int base = bases[group];
          const float8 d0 = LOAD8(grad0 + group * 8), d1 = LOAD8(grad1 + group * 8);
          const float8 d2 = LOAD8(grad2 + group * 8);
#define ADD_TAP(j)                                                                                 \
  {                                                                                                \
    const float8 at = LOAD8(in##j + base);                                                         \
    cell0_##j += d0 * at;                                                                          \
    cell1_##j += d1 * at;                                                                          \
    cell2_##j += d2 * at;                                                                          \
  }
          ADD_TAP(0)
          ADD_TAP(1)
          ADD_TAP(2)
          ADD_TAP(3)
        }
      }
#define SAVE_CELL(i, j)                                                                            \
  if (f + i < filters && step + j < k) {                                                           \
    __global float *to = out + (size_t)(f + i) * k + step + j;                                     \
    const float value = sum8(cell##i##_##j);                                                       \
    *to = b_first ? *to + value : value;                                                           \
  }
      EACH_FILTER(SAVE_CELL)
    }
  }
}
