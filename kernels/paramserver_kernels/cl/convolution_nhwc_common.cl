/* Shared by the NHWC convolution kernels: shape arguments, layout conversion and weight packing.
 *
 * An image is divided into strips of output rows. A work-item copies the input rows of a strip
 * into its own workspace as [row, column, channel], zero-padded, where they stay in cache for all
 * filters. The adjacent taps of one filter row then read a run of `run` contiguous elements. A
 * filter has `runs` runs, and its weights are indexed by (run, column, channel).
 */

/* The shape, in the order of `_pack_shape` in opencl/convolution_nhwc.py. */
#define UNPACK_SHAPE                                                                               \
  const int channels = shape.s0, h = shape.s1, w = shape.s2, pad_y = shape.s3, pad_x = shape.s4;   \
  const int stride_y = shape.s5, stride_x = shape.s6, dilation_y = shape.s7, dilation_x = shape.s8;\
  const int window_y = shape.s9, window_x = shape.sa, filters = shape.sb;                          \
  const int oh = shape.sc, ow = shape.sd, panel = shape.se;                                        \
  const int k = channels * window_y * window_x, row = w + 2 * pad_x;                               \
  const int span_y = (window_y - 1) * dilation_y + 1, per_row = dilation_x == 1 ? 1 : window_x;    \
  const int runs = window_y * per_row, run = k / runs;

/* The offset of run r from the start of its patch. */
#define RUN_OFFSET(r) (((r) / per_row * dilation_y * row + (r) % per_row * dilation_x) * channels)

#define ROUND_UP_16(count) (((count) + 15) / 16 * 16)

static inline void clear(__global float *to, int count)
{
  int at = 0;
  for (; at + 16 <= count; at += 16) STORE16(to + at, (float16)0);
  for (; at < count; at++) to[at] = 0;
}

/* Copy rows of x[channels,h,w] to [rows, w + 2 * pad_x, pitch], starting at row `first` of the
 * padded image. Padding and surplus channels are zero. */
static inline void to_nhwc(
  const __global float *x, __global float *to, int channels, int h, int w, int pitch, int pad_y,
  int pad_x, int first, int rows)
{
  const int row = w + 2 * pad_x, size = h * w;
  const int above = clamp(pad_y - first, 0, rows), from = first + above - pad_y;
  const int inside = clamp(h - from, 0, rows - above), below = rows - above - inside;
  if (pitch > channels) {
    clear(to, rows * row * pitch);
  } else {
    clear(to, above * row * pitch);
    clear(to + (above + inside) * row * pitch, below * row * pitch);
    for (int y = above; pad_x && y < above + inside; y++) {
      clear(to + y * row * pitch, pad_x * pitch);
      clear(to + (y * row + pad_x + w) * pitch, pad_x * pitch);
    }
  }
  x += from * w;
  to += (above * row + pad_x) * pitch;
  const int count = inside * w, jump = 2 * pad_x * pitch;
  if (channels < 16 || count < 16) {
    for (int c = 0; c < channels; c++)
      for (int y = 0; y < inside; y++)
        for (int column = 0; column < w; column++)
          to[(y * row + column) * pitch + c] = x[c * size + y * w + column];
    return;
  }
  /* A partial last block of channels or positions is shifted to overlap the previous one. */
  for (int c = 0; c < channels; c += 16) {
    const int channel = min(c, channels - 16);
    for (int q = 0; q < count; q += 16) {
      const int position = min(q, count - 16);
      const __global float *in = x + (size_t)channel * size + position;
      float16 r[16];
#pragma unroll
      for (int i = 0; i < 16; i++) r[i] = LOAD16(in + (size_t)i * size);
      transpose16(r);
      int column = position % w;
      __global float *at = to + (position / w * row + column) * pitch + channel;
#pragma unroll
      for (int i = 0; i < 16; i++) {
        STORE16(at, r[i]);
        column++;
        at += column == w ? pitch + jump : pitch;
        column = column == w ? 0 : column;
      }
    }
  }
}

/* Pack `columns` filters into panels, out[panel][step][lane], zero-padding each panel's last
 * lanes. The source is w[lane * lane_stride + (step % inner) * inner_stride + tap], where tap is
 * step / inner, counted backward if `reversed`. An item is one step. */
__kernel void pack_weights(
  const VIEW float *w, __global float *out, int columns, int panel, int inner, int taps,
  int lane_stride, int inner_stride, int reversed, ulong items, int per_thread)
{
  EACH_ITEM(step)
  {
    const int tap = step / inner;
    const __global float *from = w + step % inner * inner_stride + (reversed ? taps - 1 - tap : tap);
    for (int first = 0; first < columns; first += panel) {
      const int count = min(panel, columns - first), pitch = ROUND_UP_16(count);
      __global float *to = out + first * items + step * pitch;
      for (int lane = 0; lane < pitch; lane++)
        to[lane] = lane < count ? from[(size_t)(first + lane) * lane_stride] : 0;
    }
  }
}
