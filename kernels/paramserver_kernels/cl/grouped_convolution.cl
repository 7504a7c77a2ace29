/* Grouped convolution of x[B,groups*c,H,W] with weights[groups*f,c,kh,kw] into [B,groups*f,OH,OW].
 *
 * These direct kernels suit few channels per group, as in depthwise convolution, where a matrix
 * multiplication would have nothing to reuse.
 */

#define GEOMETRY                                                                                   \
  int batch, int groups, int c, int f, int h, int w, int oh, int ow, int kh, int kw, int stride_y, \
    int stride_x, int pad_y, int pad_x, int dilation_y, int dilation_x

/* The output columns [low, high) whose input column ox * stride_x + shift exists, for tap kx. */
#define COLUMNS(kx)                                                                                \
  const int shift = (kx) * dilation_x - pad_x;                                                     \
  const int low = shift < 0 ? (stride_x - 1 - shift) / stride_x : 0;                               \
  const int high = w > shift ? min(ow, (w - shift + stride_x - 1) / stride_x) : 0;

#if GPU

/* An item is one output element, so that adjacent work-items access adjacent columns. */
__kernel void grouped_convolve(
  const VIEW float *x, const VIEW float *weights, const VIEW float *bias, VIEW float *out, GEOMETRY,
  ulong items, int per_thread)
{
  const ulong item = get_global_id(0), plane = item / (oh * ow);
  if (item >= items) return;
  const int at = item - plane * (oh * ow), filter = plane % (groups * f);
  const int top = at / ow * stride_y - pad_y, left = at % ow * stride_x - pad_x;
  const __global float *from = x + plane / f * c * h * w;
  const __global float *weight = weights + (ulong)filter * c * kh * kw;
  float sum = bias[filter];
  for (int channel = 0; channel < c; channel++, from += h * w)
    for (int ky = 0; ky < kh; ky++)
      for (int kx = 0; kx < kw; kx++, weight++) {
        const int y = top + ky * dilation_y, column = left + kx * dilation_x;
        if (y >= 0 && y < h && column >= 0 && column < w) sum += *weight * from[y * w + column];
      }
  out[item] = sum;
}

/* An item is one input element. */
__kernel void grouped_convolve_backward_data(
  const VIEW float *grad_output, const VIEW float *weights, VIEW float *out, GEOMETRY, ulong items,
  int per_thread)
{
  const ulong item = get_global_id(0), plane = item / (h * w);
  if (item >= items) return;
  const int at = item - plane * (h * w), channel = plane % c, group = plane / c % groups;
  const __global float *from = grad_output + plane / c * f * oh * ow;
  const __global float *weight = weights + ((ulong)group * f * c + channel) * kh * kw;
  float sum = 0;
  for (int ky = 0; ky < kh; ky++)
    for (int kx = 0; kx < kw; kx++, weight++) {
      const int top = at / w + pad_y - ky * dilation_y, left = at % w + pad_x - kx * dilation_x;
      const int oy = top / stride_y, ox = left / stride_x;
      if (top < 0 || top % stride_y || oy >= oh || left < 0 || left % stride_x || ox >= ow) continue;
      for (ulong filter = 0; filter < f; filter++)
        sum += weight[filter * c * kh * kw] * from[(filter * oh + oy) * ow + ox];
    }
  out[item] = sum;
}

#else

/* An item is one output row. */
__kernel void grouped_convolve(
  const VIEW float *x, const VIEW float *weights, const VIEW float *bias, VIEW float *out, GEOMETRY,
  ulong items, int per_thread)
{
  EACH_ITEM(item)
  {
    const int oy = item % oh, filter = item / oh % (groups * f);
    const ulong first_plane = (item / oh / (groups * f) * groups + filter / f) * c;
    __global float *to = out + item * ow;
    for (int ox = 0; ox < ow; ox++) to[ox] = bias[filter];
    for (int channel = 0; channel < c; channel++)
      for (int ky = 0; ky < kh; ky++) {
        const int y = oy * stride_y - pad_y + ky * dilation_y;
        if (y < 0 || y >= h) continue;
        const __global float *from = x + ((first_plane + channel) * h + y) * w;
        for (int kx = 0; kx < kw; kx++) {
          COLUMNS(kx)
          const float weight = weights[(((ulong)filter * c + channel) * kh + ky) * kw + kx];
          int ox = low;
          if (stride_x == 1)
            EACH_16(ox, high) STORE16(to + ox, LOAD16(to + ox) + weight * LOAD16(from + (ox + shift)));
          for (; ox < high; ox++) to[ox] += weight * from[ox * stride_x + shift];
        }
      }
  }
}

/* An item is one input row. */
__kernel void grouped_convolve_backward_data(
  const VIEW float *grad_output, const VIEW float *weights, VIEW float *out, GEOMETRY, ulong items,
  int per_thread)
{
  EACH_ITEM(item)
  {
    const int y = item % h, channel = item / h % c, group = item / h / c % groups;
    const ulong first_plane = item / h / c * f;
    __global float *to = out + item * w;
    for (int column = 0; column < w; column++) to[column] = 0;
    for (int filter = 0; filter < f; filter++)
      for (int ky = 0; ky < kh; ky++) {
        const int top = y + pad_y - ky * dilation_y, oy = top / stride_y;
        if (top < 0 || top % stride_y || oy >= oh) continue;
        const __global float *from = grad_output + ((first_plane + filter) * oh + oy) * ow;
        const ulong taps = ((((ulong)group * f + filter) * c + channel) * kh + ky) * kw;
        for (int kx = 0; kx < kw; kx++) {
          COLUMNS(kx)
          const float weight = weights[taps + kx];
          int ox = low;
          if (stride_x == 1)
            EACH_16(ox, high)
              STORE16(to + (ox + shift), LOAD16(to + (ox + shift)) + weight * LOAD16(from + ox));
          for (; ox < high; ox++) to[ox * stride_x + shift] += weight * from[ox];
        }
      }
  }
}

#endif

/* An item is one weight. Each example is summed separately, which limits the rounding error. */
GROUP_KERNEL void grouped_convolve_backward_filter(
  const VIEW float *x, const VIEW float *grad_output, VIEW float *out, GEOMETRY, ulong items,
  int per_thread)
{
  EACH_TEAM_ITEM(item)
  {
    const int ky = item / kw % kh, channel = item / kw / kh % c, filter = item / kw / kh / c;
    COLUMNS((int)(item % kw))
    float total = 0;
    for (ulong example = 0; example < batch; example++) {
      const ulong plane = (example * groups + filter / f) * c + channel;
      const __global float *grads = grad_output + (example * groups * f + filter) * oh * ow;
      float16 sums = 0;
      float sum = 0;
#if GPU
      EACH_SHARE(at, oh * ow) {
        const int y = at / ow * stride_y - pad_y + ky * dilation_y, ox = at % ow;
        if (y >= 0 && y < h && ox >= low && ox < high)
          sum += grads[at] * x[(plane * h + y) * w + (ox * stride_x + shift)];
      }
#else
      for (int oy = 0; oy < oh; oy++) {
        const int y = oy * stride_y - pad_y + ky * dilation_y;
        if (y < 0 || y >= h) continue;
        const __global float *from = x + (plane * h + y) * w, *grad = grads + oy * ow;
        int ox = low;
        if (stride_x == 1) EACH_16(ox, high) sums += LOAD16(grad + ox) * LOAD16(from + (ox + shift));
        for (; ox < high; ox++) sum += grad[ox] * from[ox * stride_x + shift];
      }
#endif
      total += sum + sum_16(sums);
    }
    total = TEAM_SUM(total);
    if (MEMBER == 0) out[item] = total;
  }
}
