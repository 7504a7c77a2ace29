/* Max and average pooling of x[B,C,H,W]. An item is one plane [H,W].
 *
 * The backward pass recomputes each window's argmax (the first maximum), so no indices are saved.
 * Windows may overlap, so on a CPU a single work-item accumulates a plane's gradient, window by
 * window. On a GPU a team shares the plane, and each input element gathers from its windows.
 * `derivative` is the code of the activation that produced x.
 */

#define EACH_WINDOW                                                                                \
  for (int oy = 0; oy < oh; oy++)                                                                  \
    for (int ox = 0; ox < ow; ox++)
#define WINDOW                                                                                     \
  const int top = oy * stride_y - pad_y, left = ox * stride_x - pad_x;                             \
  const int y_first = max(top, 0), y_end = min(top + window_y, h);                                 \
  const int x_first = max(left, 0), x_end = min(left + window_x, w);
#define GEOMETRY                                                                                   \
  int h, int w, int oh, int ow, int window_y, int window_x, int stride_y, int stride_x, int pad_y, \
    int pad_x

/* A maximum that propagates NaN. */
#define LARGER(a, b) (((b) > (a) || (b) != (b)) ? (b) : (a))
#define LARGER_4(a, b) ((((b) > (a)) | ((b) != (b))) ? (b) : (a))

static inline float window_max(
  const __global float *from, int w, int y_first, int y_end, int x_first, int x_end)
{
  float best = -INFINITY;
  for (int y = y_first; y < y_end; y++)
    for (int x = x_first; x < x_end; x++) best = LARGER(best, from[y * w + x]);
  return best;
}

#if GPU

/* The members share the windows, or the elements of the only window, as in global pooling. */
#define POOL(NAME, START, COMBINED, REDUCED, RESULT)                                               \
  GROUP_KERNEL void NAME(                                                                          \
    const VIEW float *x, VIEW float *out, GEOMETRY, ulong items, int per_thread)                   \
  {                                                                                                \
    EACH_TEAM_ITEM(item)                                                                           \
    const __global float *from = x + item * h * w;                                                 \
    __global float *to = out + item * oh * ow;                                                     \
    const bool is_shared = oh * ow == 1;                                                           \
    float value = START;                                                                           \
    int count = 1;                                                                                 \
    for (int at = is_shared ? 0 : MEMBER; at < oh * ow; at += TEAM) {                              \
      const int oy = at / ow, ox = at % ow;                                                        \
      WINDOW                                                                                       \
      const int width = x_end - x_first;                                                           \
      count = (y_end - y_first) * width;                                                           \
      value = START;                                                                               \
      for (int i = is_shared ? MEMBER : 0; i < count; i += is_shared ? TEAM : 1) {                 \
        const float next = from[(y_first + i / width) * w + x_first + i % width];                  \
        value = COMBINED;                                                                          \
      }                                                                                            \
      if (!is_shared) to[at] = RESULT;                                                             \
    }                                                                                              \
    value = REDUCED(value);                                                                        \
    if (is_shared && MEMBER == 0) to[0] = RESULT;                                                  \
  }
POOL(max_pool, -INFINITY, LARGER(value, next), TEAM_MAX, value)
POOL(mean_pool, 0, value + next, TEAM_SUM, value / count)

/* Whether from[own] is the first maximum of a window. A window with NaN has none. */
static inline bool is_first_max(
  const __global float *from, int own, int w, int y_first, int y_end, int x_first, int x_end)
{
  for (int y = y_first; y < y_end; y++)
    for (int at = y * w + x_first; at < y * w + x_end; at++)
      if (!(at < own ? from[at] < from[own] : from[at] <= from[own])) return false;
  return true;
}

/* Loop over the windows along one axis that contain the position i. */
#define EACH_COVERING(o, count, i, window, stride, pad)                                            \
  for (int o = max(i + pad - window + stride, 0) / stride; o < count && o * stride <= i + pad; o++)

/* SHARE is the part of a window's gradient `grad` that goes to the element input[at]. */
#define POOL_GRADIENT(NAME, SHARE)                                                                 \
  GROUP_KERNEL void NAME(                                                                          \
    const VIEW float *grad_output, const VIEW float *x, VIEW float *out, GEOMETRY, int derivative, \
    ulong items, int per_thread)                                                                   \
  {                                                                                                \
    EACH_TEAM_ITEM(item)                                                                           \
    const __global float *from = grad_output + item * oh * ow;                                     \
    const __global float *input = x + item * h * w;                                                \
    EACH_SHARE(at, h * w) {                                                                        \
      float sum = 0;                                                                               \
      EACH_COVERING(oy, oh, at / w, window_y, stride_y, pad_y)                                     \
        EACH_COVERING(ox, ow, at % w, window_x, stride_x, pad_x) {                                 \
          WINDOW                                                                                   \
          const float grad = from[oy * ow + ox];                                                   \
          sum += SHARE;                                                                            \
        }                                                                                          \
      out[item * h * w + at] = derivative ? backward_1(sum, input[at], derivative) : sum;          \
    }                                                                                              \
  }
POOL_GRADIENT(
  max_pool_gradient, is_first_max(input, at, w, y_first, y_end, x_first, x_end) ? grad : 0)
POOL_GRADIENT(mean_pool_gradient, grad / ((y_end - y_first) * (x_end - x_first)))

#else

__kernel void max_pool(const VIEW float *x, VIEW float *out, GEOMETRY, ulong items, int per_thread)
{
  const bool is_2x2 = window_y == 2 && window_x == 2 && stride_y == 2 && stride_x == 2 &&
                      pad_y == 0 && pad_x == 0 && 2 * oh <= h && 2 * ow <= w;
  EACH_ITEM(item) {
    const __global float *from = x + item * h * w;
    __global float *to = out + item * oh * ow;
    if (is_2x2) {
      for (int oy = 0; oy < oh; oy++) {
        const __global float *one = from + 2 * oy * w, *two = one + w;
        int ox = 0;
        for (; ox + 4 <= ow; ox += 4) {
          const float8 above = LOAD8(one + 2 * ox), below = LOAD8(two + 2 * ox);
          const float4 a = LARGER_4(above.even, above.odd), b = LARGER_4(below.even, below.odd);
          *(__global unaligned4 *)(to + oy * ow + ox) = LARGER_4(a, b);
        }
        for (; ox < ow; ox++) {
          const float a = LARGER(one[2 * ox], one[2 * ox + 1]);
          const float b = LARGER(two[2 * ox], two[2 * ox + 1]);
          to[oy * ow + ox] = LARGER(a, b);
        }
      }
      continue;
    }
    EACH_WINDOW
    {
      WINDOW
      to[oy * ow + ox] = window_max(from, w, y_first, y_end, x_first, x_end);
    }
  }
}

__kernel void max_pool_gradient(
  const VIEW float *grad_output, const VIEW float *x, VIEW float *out, GEOMETRY, int derivative,
  ulong items, int per_thread)
{
  const bool is_2x2 = window_y == 2 && window_x == 2 && stride_y == 2 && stride_x == 2 &&
                      pad_y == 0 && pad_x == 0 && 2 * oh <= h && 2 * ow <= w;
  EACH_ITEM(item) {
    const __global float *from = grad_output + item * oh * ow;
    const __global float *input = x + item * h * w;
    __global float *to = out + item * h * w;
    if (is_2x2) {
      for (int oy = 0; oy < oh; oy++) {
        const __global float *one = input + 2 * oy * w, *two = one + w;
        __global float *to_one = to + 2 * oy * w, *to_two = to_one + w;
        int ox = 0;
        for (; ox + 4 <= ow; ox += 4) {
          const float8 above = LOAD8(one + 2 * ox), below = LOAD8(two + 2 * ox);
          const float4 ab = LARGER_4(above.even, above.odd), cd = LARGER_4(below.even, below.odd);
          const float4 best = LARGER_4(ab, cd), none = 0;
          const float4 grad = *(const __global unaligned4 *)(from + oy * ow + ox);
          const int4 is_a = above.even == best, is_b = ~is_a & (above.odd == best);
          const int4 is_c = ~(is_a | is_b) & (below.even == best);
          const int4 is_d = ~(is_a | is_b | is_c) & (below.odd == best);
          float8 to_above, to_below;
          to_above.even = is_a ? grad : none;
          to_above.odd = is_b ? grad : none;
          to_below.even = is_c ? grad : none;
          to_below.odd = is_d ? grad : none;
          STORE8(to_one + 2 * ox, to_above);
          STORE8(to_two + 2 * ox, to_below);
        }
        for (; ox < ow; ox++) {
          const float a = one[2 * ox], b = one[2 * ox + 1], c = two[2 * ox], d = two[2 * ox + 1];
          const float ab = LARGER(a, b), cd = LARGER(c, d), best = LARGER(ab, cd);
          const float grad = from[oy * ow + ox];
          const bool is_a = a == best, is_b = !is_a && b == best;
          const bool is_c = !is_a && !is_b && c == best;
          to_one[2 * ox] = is_a ? grad : 0;
          to_one[2 * ox + 1] = is_b ? grad : 0;
          to_two[2 * ox] = is_c ? grad : 0;
          to_two[2 * ox + 1] = !is_a && !is_b && !is_c && d == best ? grad : 0;
        }
        for (int edge = 2 * ow; edge < w; edge++) to_one[edge] = to_two[edge] = 0;
      }
      for (int edge = 2 * oh * w; edge < h * w; edge++) to[edge] = 0;
    } else {
      for (int position = 0; position < h * w; position++) to[position] = 0;
      EACH_WINDOW
      {
        WINDOW
        const float best = window_max(input, w, y_first, y_end, x_first, x_end);
        bool found = false;
        for (int y = y_first; y < y_end && !found; y++)
          for (int position = y * w + x_first; position < y * w + x_end && !found; position++)
            if (input[position] == best) {
              to[position] += from[oy * ow + ox];
              found = true;
            }
      }
    }
    if (derivative)
      for (int position = 0; position < h * w; position++)
        to[position] = backward_1(to[position], input[position], derivative);
  }
}

/* Average pooling; padding is excluded from the average. */
__kernel void mean_pool(const VIEW float *x, VIEW float *out, GEOMETRY, ulong items, int per_thread)
{
  EACH_ITEM(item) {
    const __global float *from = x + item * h * w;
    __global float *to = out + item * oh * ow;
    EACH_WINDOW
    {
      WINDOW
      float sum = 0;
      for (int y = y_first; y < y_end; y++)
        for (int position = y * w + x_first; position < y * w + x_end; position++)
          sum += from[position];
      to[oy * ow + ox] = sum / ((y_end - y_first) * (x_end - x_first));
    }
  }
}

__kernel void mean_pool_gradient(
  const VIEW float *grad_output, const VIEW float *x, VIEW float *out, GEOMETRY, int derivative,
  ulong items, int per_thread)
{
  EACH_ITEM(item) {
    const __global float *from = grad_output + item * oh * ow;
    __global float *to = out + item * h * w;
    for (int position = 0; position < h * w; position++) to[position] = 0;
    EACH_WINDOW
    {
      WINDOW
      const float grad = from[oy * ow + ox] / ((y_end - y_first) * (x_end - x_first));
      for (int y = y_first; y < y_end; y++)
        for (int position = y * w + x_first; position < y * w + x_end; position++) to[position] += grad;
    }
    if (derivative)
      for (int position = 0; position < h * w; position++)
        to[position] = backward_1(to[position], x[item * h * w + position], derivative);
  }
}

#endif
