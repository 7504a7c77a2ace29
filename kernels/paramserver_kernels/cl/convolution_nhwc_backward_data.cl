/* The input gradient of an NHWC convolution where the forward kernel is unsuitable: with strides,
 * or if the filters would mostly cover padding (see `use_forward_kernel` in
 * opencl/convolution_nhwc.py).
 *
 * grad_output, converted to NHWC, is multiplied by all weights of one filter row, vectorized over
 * adjacent taps and a panel of up to 64 channels. Each block of results is scatter-added into the
 * padded image, [row, column, channel], which stays in L2 cache. The summation order is fixed:
 * filter rows, then vectors, then positions.
 */

/* The length of a run for `columns` channels. */
#define RUN_LENGTH(columns) (per_row == 1 ? window_x * (columns) : (columns))

/* Pack the weights as [channel panel][run][lane panel][filter][lane], zeroing unused lanes. A lane
 * panel has `lanes` lanes. An item is one (channel panel, run, filter). */
__kernel void pack_runs(
  const VIEW float *weights, __global float *out, int16 shape, int lanes, ulong items,
  int per_thread)
{
  UNPACK_SHAPE
  const int taps = window_y * window_x, padded_run = ROUND_UP_16(RUN_LENGTH(panel));
  EACH_ITEM(item)
  {
    const int f = item % filters, r = item / filters % runs, column = item / filters / runs * panel;
    const int columns = min(panel, channels - column), run_length = RUN_LENGTH(columns);
    const int run_at = r * (per_row == 1 ? window_x : 1);
    const __global float *from = weights + (size_t)f * k + column * taps + run_at;
    __global float *to = out + (item / filters) * filters * padded_run;
    for (int first = 0; first < run_length; first += lanes) {
      const int count = min(lanes, run_length - first), pitch = ROUND_UP_16(count);
      __global float *at = to + first * filters + f * pitch;
      for (int i = 0, lane = first; i < pitch; i++, lane++)
        at[i] = i < count ? from[lane % columns * taps + lane / columns] : 0;
    }
  }
}

/* Scatter-add `lanes` lanes of block[count][pitch] into the image, for `count` positions from
 * `position`. */
static inline void scatter_add(
  const float *block, __global float *image, int position, int count, int ow, int next,
  int next_row, int lanes, int pitch)
{
  for (int i = position; i < position + count; i++, block += pitch) {
    __global float *to = image + i / ow * next_row + i % ow * next;
    int lane = 0;
    for (; lane + 16 <= lanes; lane += 16)
      STORE16(to + lane, LOAD16(to + lane) + *(const float16 *)(block + lane));
    for (; lane < lanes; lane++) to[lane] += block[lane];
  }
}

/* out[b,c,y,x] = sum over taps and f of w[f,c,tap] * grad_output[b,f,position], times the
 * derivative at y. A work-item computes one channel panel of `per_thread` images. `pointwise` is
 * the shape of a 1 x 1 convolution of grad_output. */
__kernel __attribute__((reqd_work_group_size(1, 1, 1)))
void backward_data_nhwc(
  const __global float *grad_output, const __global float *packed, __global float *out,
  const __global float *y, __global float *workspace, long16 scalars, int16 shape, int16 pointwise)
{
  UNPACK_SHAPE
  const int derivative = scalars.s7, batch = scalars.s8, lanes = scalars.s9, per_thread = scalars.sb;
  const int first = get_global_id(0) * per_thread, end = min(first + per_thread, batch);
  const int column = get_global_id(1) * panel, columns = min(panel, channels - column);
  const int run_length = RUN_LENGTH(columns), positions = oh * ow;
  grad_output += scalars.s0;
  out += scalars.s1;
  if (derivative) y += scalars.s3;
  packed += get_global_id(1) * (size_t)runs * filters * ROUND_UP_16(RUN_LENGTH(panel));
  workspace += (get_global_id(1) * get_global_size(0) + get_global_id(0)) * scalars.s4;
  __global float *image = workspace + scalars.s5;
  float block[BLOCK * 64] __attribute__((aligned(64)));
  for (int b = first; b < end; b++) {
    to_nhwc(grad_output + (size_t)b * filters * positions, workspace, filters, oh, ow, filters, 0,
            0, 0, oh);
    clear(image, (h + 2 * pad_y) * row * columns);
    for (int r = 0; r < runs; r++)
      for (int lane = 0; lane < run_length; lane += lanes) {
        const __global float *from =
          packed + r * filters * ROUND_UP_16(RUN_LENGTH(panel)) + lane * filters;
        const int at = (r / per_row * dilation_y * row + r % per_row * dilation_x) * columns + lane;
        const int valid_lanes = min(lanes, run_length - lane);
        for (int position = 0; position < positions; position += BLOCK) {
          const int last = min(position + BLOCK, positions);
          switch ((valid_lanes + 7) / 8) {
#undef CASE
#define CASE(eighths, width)                                                                       \
  case eighths:                                                                                    \
    forward_tile_##width(workspace, from, block, position, last, pointwise);                       \
    break;
            EACH_WIDTH(CASE)
          }
          scatter_add(block, image + at, position, last - position, ow, stride_x * columns,
                    stride_y * row * columns, valid_lanes, ROUND_UP_16(valid_lanes));
        }
      }
    const size_t begin = ((size_t)b * channels + column) * h * w;
    const int pitch = ROUND_UP_16(columns);
    for (int position = 0; position < h * w; position += BLOCK) {
      const int last = min(position + BLOCK, h * w);
      for (int i = position; i < last; i++) {
        const __global float *in = image + ((i / w + pad_y) * row + i % w + pad_x) * columns;
        for (int at = 0; at < columns; at += 16)
          *(float16 *)(block + (i - position) * pitch + at) = load_partial(in + at, columns - at);
      }
      store_nchw(block, out + begin + position, 0, y + begin + position, 0, 0, derivative,
                 last - position, columns, pitch, (size_t)h * w);
    }
  }
}
