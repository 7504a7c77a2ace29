/* Channels-last (NHWC) convolution for AVX-512 CPUs (32 registers of 16 floats).
 *
 * Vectors run over the packed weights of a panel of up to 64 filters. They are multiplied by
 * broadcast elements of x for a tile of adjacent positions, read from an NHWC strip
 * (convolution_nhwc_common.cl). Each block of results is transposed back to NCHW while it is still
 * in cache. Every element is summed sequentially over k, whichever work-item computes it.
 *
 * With stride 1 this kernel also computes the input gradient, as a convolution of the padded
 * grad_output with the flipped weights, channels and filters swapped.
 */

#define BLOCK 48

/* Apply the epilogue to sums[count][pitch] and store it transposed, to feature maps of `size`
 * elements. */
static inline void store_nchw(
  const float *sums, __global float *out, const __global float *bias, const __global float *y,
  int has_bias, int activation, int derivative, int count, int filters, int pitch, size_t size)
{
  for (int f = 0; f < filters; f += 16)
    for (int position = 0; position < count; position += 16) {
      const int valid_lanes = min(16, filters - f), lanes = count - position;
      float16 r[16];
#pragma unroll
      for (int i = 0; i < 16; i++) r[i] = *(const float16 *)(sums + (position + i) * pitch + f);
      transpose16(r);
      for (int i = 0; i < valid_lanes; i++) {
        const size_t at = (f + i) * size + position;
        float16 value = r[i];
        if (has_bias) value += bias[f + i];
        value = activate_16(value, activation);
        if (derivative) value = backward_16(value, load_partial(y + at, lanes), derivative);
        store_partial(out + at, value, lanes);
      }
    }
}

/* out[b,f,position] = activate(bias[f] + sum over k of w[f,k] * patch[b,position,k]), times the
 * derivative at y. A work-item computes `per_thread` strips. */
__kernel __attribute__((reqd_work_group_size(1, 1, 1)))
void convolve_nhwc(
  const __global float *x, const __global float *packed, __global float *out,
  const __global float *bias, const __global float *y, __global float *workspace, long16 scalars,
  int16 shape)
{
  UNPACK_SHAPE
  const int has_bias = scalars.s5, activation = scalars.s6, derivative = scalars.s7;
  const int batch = scalars.s8, strips = scalars.s9, strip_rows = scalars.sa, per_thread = scalars.sb;
  const int first = get_global_id(0) * per_thread, end = min(first + per_thread, batch * strips);
  x += scalars.s0;
  out += scalars.s1;
  if (has_bias) bias += scalars.s2;
  if (derivative) y += scalars.s3;
  workspace += get_global_id(0) * scalars.s4;
  float sums[BLOCK * 64] __attribute__((aligned(64)));
  for (int unit = first; unit < end; unit++) {
    const int b = unit / strips, y_first = unit % strips * strip_rows;
    const int rows = min(strip_rows, oh - y_first), positions = rows * ow;
    to_nhwc(x + (size_t)b * channels * h * w, workspace, channels, h, w, channels, pad_y, pad_x,
        y_first * stride_y, (rows - 1) * stride_y + span_y);
    for (int column = 0; column < filters; column += panel) {
      const int columns = min(panel, filters - column);
      const __global float *from = packed + (size_t)column * k;
      const size_t begin = ((size_t)b * filters + column) * oh * ow + y_first * ow;
      for (int position = 0; position < positions; position += BLOCK) {
        const int last = min(position + BLOCK, positions);
        switch ((columns + 7) / 8) {
#undef CASE
#define CASE(eighths, width)                                                                       \
  case eighths:                                                                                    \
    forward_tile_##width(workspace, from, sums, position, last, shape);                            \
    break;
          EACH_WIDTH(CASE)
        }
        store_nchw(sums, out + begin + position, bias + column, y + begin + position, has_bias,
                   activation, derivative, last - position, columns, ROUND_UP_16(columns),
                   (size_t)oh * ow);
      }
    }
  }
}
