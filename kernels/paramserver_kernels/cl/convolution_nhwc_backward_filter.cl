/* The weight gradient of an NHWC convolution, for AVX-512 CPUs (32 registers of 16 floats).
 *
 * The minibatch is divided into `splits`, whose number depends only on the shape. A work-item
 * computes some chunks of the weights over all images of one split, converting x and grad_output
 * to NHWC one strip (or several small images) at a time. A block of grad_output rows stays in L1
 * cache for all chunks, and the partial sums stay in L2. The splits are reduced at the end, so the
 * summation order is fixed.
 */

#define CHUNK 24

/* Accumulate grad_output[positions,pitch] into the bias gradient sums[pitch]. */
static inline void add_grad_bias(
  const __global float *grad_output, __global float *sums, int positions, int pitch, bool resume)
{
  for (int lane = 0; lane < pitch; lane += 16) {
    float16 sum = 0;
    if (resume) sum = load_partial(sums + lane, 16);
    for (int position = 0; position < positions; position++)
      sum += LOAD16(grad_output + position * pitch + lane);
    store_partial(sums + lane, sum, 16);
  }
}

/* Compute sums[split][panel][weight][filter], followed by each split's bias gradient. If
 * `images_per_block` is above 1, each image is a single strip and a single block. */
__kernel __attribute__((reqd_work_group_size(1, 1, 1)))
void backward_filter_nhwc(
  const __global float *x, const __global float *grad_output, __global float *sums,
  __global float *workspace, long16 scalars, int16 shape)
{
  UNPACK_SHAPE
  const int images = scalars.s5, has_grad_bias = scalars.s6, block = scalars.s7,
            images_per_block = scalars.sc;
  const int batch = scalars.s8, strips = scalars.s9, strip_rows = scalars.sa, per_thread = scalars.sb;
  const int pitch = ROUND_UP_16(filters), in_run = (run + CHUNK - 1) / CHUNK;
  const int chunk_first = get_global_id(0) * per_thread,
            chunk_end = min(chunk_first + per_thread, runs * in_run);
  const int b_first = get_global_id(1) * images, b_end = min(b_first + images, batch);
  x += scalars.s0;
  grad_output += scalars.s1;
  sums += get_global_id(1) * (size_t)(k + 1) * pitch;
  workspace += (get_global_id(1) * get_global_size(0) + get_global_id(0)) * scalars.s4;
  __global float *grad = workspace, *in = workspace + scalars.s3;
  for (int b = b_first; b < b_end; b += images_per_block)
    for (int strip = 0; strip < strips; strip++) {
      const int y_first = strip * strip_rows, y_end = min(y_first + strip_rows, oh);
      const int block_images = min(images_per_block, b_end - b);
      const size_t image = ((y_end - y_first - 1) * stride_y + span_y) * row * channels;
      for (int i = 0; i < block_images; i++) {
        to_nhwc(x + (size_t)(b + i) * channels * h * w, in + i * image, channels, h, w, channels, pad_y,
            pad_x, y_first * stride_y, (y_end - y_first - 1) * stride_y + span_y);
        to_nhwc(grad_output + (size_t)(b + i) * filters * oh * ow,
                grad + (size_t)i * oh * ow * pitch, filters, oh, ow, pitch, 0, 0, y_first,
                y_end - y_first);
      }
      for (int y = y_first; y < y_end; y += block) {
        const int rows = min(block, y_end - y);
        const __global float *grad_block = grad + (y - y_first) * ow * pitch;
        const __global float *in_block = in + (y - y_first) * stride_y * row * channels;
        const bool resume = b > b_first || y > 0;
        if (has_grad_bias && chunk_first == 0)
          add_grad_bias(grad_block, sums + (size_t)k * pitch, block_images * rows * ow, pitch, resume);
        for (int column = 0; column < filters; column += panel) {
          const int columns = min(panel, filters - column), panel_pitch = ROUND_UP_16(columns);
          for (int chunk = chunk_first; chunk < chunk_end; chunk++) {
            const int r = chunk / in_run, begin = chunk % in_run * CHUNK;
            const int count = min(CHUNK, run - begin);
            const __global float *from = in_block + RUN_OFFSET(r) + begin;
            __global float *to = sums + (size_t)column * k + (r * run + begin) * panel_pitch;
            switch ((columns + 7) / 8) {
#undef CASE
#define CASE(eighths, width)                                                                       \
  case eighths:                                                                                    \
    filter_tile_##width(from, grad_block + column, to, count, rows, pitch, block_images, image,    \
                        resume, shape);                                                            \
    break;
              EACH_WIDTH(CASE)
            }
          }
        }
      }
    }
}

/* Reduce the splits' partial sums into out[f,c,tap] and the bias gradient. An item is one index of
 * k; the last item is the bias gradient. */
__kernel void reduce_splits(
  const __global float *sums, VIEW float *out, VIEW float *grad_bias, int splits, int filters,
  int channels, int taps, int panel, ulong items, int per_thread)
{
  const int k = channels * taps, pitch = ROUND_UP_16(filters);
  const size_t split_size = (size_t)(k + 1) * pitch;
  EACH_ITEM(step)
  for (int f = 0; f < filters; f += 16) {
    const int column = f / panel * panel, panel_pitch = ROUND_UP_16(min(panel, filters - column));
    const size_t in_panel = (size_t)column * k + step * panel_pitch + f - column;
    const __global float *from = sums + (step < k ? in_panel : (size_t)k * pitch + f);
    float16 sum = LOAD16(from);
    for (int i = 1; i < splits; i++) sum += LOAD16(from + i * split_size);
    if (step == k) {
      store_partial(grad_bias + f, sum, filters - f);
      continue;
    }
    float lanes[16] __attribute__((aligned(64)));
    *(float16 *)lanes = sum;
    const size_t to = step % channels * taps + step / channels;
    for (int i = 0; i < min(16, filters - f); i++) out[(size_t)(f + i) * k + to] = lanes[i];
  }
}
