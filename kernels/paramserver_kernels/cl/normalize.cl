/* Layer normalization (of rows) and batch normalization (of channels).
 *
 * A matrix is summed down its columns. Images are first summed per plane (feature
 * map) into sums[B,C], whose columns are then summed the same way, so the order depends only on
 * the shapes. A plane has `size` elements; with size 1 the array is a matrix, and adjacent
 * elements belong to different channels.
 */

#define IDENTITY(LOAD) LOAD(x + c)
DEFINE_ROW_SUM(sum_of, (const __global float *x, int n), IDENTITY)

#define SQUARE(LOAD) (LOAD(x + c) - mean) * (LOAD(x + c) - mean)
DEFINE_ROW_SUM(squares_of, (const __global float *x, float mean, int n), SQUARE)

/* Sum grad_output times the centered input, before dividing by the standard deviation. */
#define PRODUCT(LOAD) LOAD(d + c) * (LOAD(x + c) - mean)
DEFINE_ROW_SUM(
  products_of, (const __global float *d, const __global float *x, float mean, int n), PRODUCT)

/* An item is one row [n]. Its mean and inverse standard deviation are saved in moments[2,items]. */
GROUP_KERNEL void layer_norm(
  const VIEW float *x, const VIEW float *gain, const VIEW float *bias, VIEW float *out,
  VIEW float *moments, int n, float epsilon, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    const __global float *from = x + row * n;
    __global float *to = out + row * n;
    const float mean = TEAM_SUM(sum_of(from, n)) / n;
    const float inv_std = 1 / sqrt(TEAM_SUM(squares_of(from, mean, n)) / n + epsilon);
#define NORMALIZED(LOAD) (LOAD(from + c) - mean) * inv_std * LOAD(gain + c) + LOAD(bias + c)
    MAP_ROW(NORMALIZED)
    if (MEMBER == 0) {
      moments[row] = mean;
      moments[items + row] = inv_std;
    }
  }
}

/* The input gradient. An item is one row; `out` may alias grad_output. */
GROUP_KERNEL void layer_norm_gradient(
  const VIEW float *grad_output, const VIEW float *x, const VIEW float *gain,
  const VIEW float *moments, VIEW float *out, int n, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    const __global float *d = grad_output + row * n;
    const __global float *from = x + row * n;
    __global float *to = out + row * n;
    const float mean = moments[row], inv_std = moments[items + row];
    float16 first_16 = 0, second_16 = 0;
    float first = 0, second = 0;
    int c = MEMBER;
    EACH_16(c, n)
    {
      const float16 grad = LOAD16(d + c) * LOAD16(gain + c);
      first_16 += grad;
      second_16 += grad * (LOAD16(from + c) - mean);
    }
    for (; c < n; c += TEAM) {
      first += d[c] * gain[c];
      second += d[c] * gain[c] * (from[c] - mean);
    }
    first = TEAM_SUM(first + sum_16(first_16)) / n;
    second = TEAM_SUM(second + sum_16(second_16)) / n * inv_std * inv_std;
    c = MEMBER;
    EACH_16(c, n)
    {
      const float16 grad = LOAD16(d + c) * LOAD16(gain + c);
      STORE16(to + c, inv_std * (grad - first - (LOAD16(from + c) - mean) * second));
    }
    for (; c < n; c += TEAM) to[c] = inv_std * (d[c] * gain[c] - first - (from[c] - mean) * second);
  }
}

/* The gain and bias gradients for x[rows,items]. An item is one column. The moments are per row
 * (layer norm) or per column (batch norm). */
#define COLUMN_PRODUCTS(T, LOAD, STORE, MEAN, INVERSE)                                             \
  T products = 0, sums = 0;                                                                        \
  EACH_COLUMN_SHARE(row, rows) {                                                                   \
    const T grad = LOAD(grad_output + row * items + column);                                       \
    products += grad * ((LOAD(x + row * items + column) - MEAN) * INVERSE);                        \
    sums += grad;                                                                                  \
  }                                                                                                \
  products = TEAM_SUM(products);                                                                   \
  sums = TEAM_SUM(sums);                                                                           \
  if (OWNS_COLUMN) {                                                                               \
    STORE(grad_gain + column, products);                                                           \
    STORE(grad_bias + column, sums);                                                               \
  }

#define PRODUCTS_KERNEL(NAME, STATEMENT)                                                           \
  GROUP_KERNEL void NAME(                                                                          \
    const VIEW float *grad_output, const VIEW float *x, const VIEW float *moments,                 \
    VIEW float *grad_gain, VIEW float *grad_bias, int rows, ulong items, int per_thread)           \
  {                                                                                                \
    EACH_TEAM_COLUMN(STATEMENT)                                                                    \
  }

#define WITH_ROW_MOMENTS(T, LOAD, STORE, ROOT)                                                     \
  COLUMN_PRODUCTS(T, LOAD, STORE, moments[row], moments[rows + row])
PRODUCTS_KERNEL(layer_norm_products, WITH_ROW_MOMENTS)

#define WITH_COLUMN_MOMENTS(T, LOAD, STORE, ROOT)                                                  \
  COLUMN_PRODUCTS(T, LOAD, STORE, LOAD(moments + column), LOAD(moments + items + column))
PRODUCTS_KERNEL(column_products, WITH_COLUMN_MOMENTS)

/* The mean and inverse standard deviation of each column of x[rows,items]. An item is one column. */
GROUP_KERNEL void column_moments(
  const VIEW float *x, VIEW float *moments, int rows, float epsilon, ulong items, int per_thread)
{
  const float count = rows;
#define COLUMN_MOMENTS(T, LOAD, STORE, ROOT)                                                       \
  T sum = 0, squares = 0;                                                                          \
  EACH_COLUMN_SHARE(row, rows) sum += LOAD(x + row * items + column);                              \
  const T mean = TEAM_SUM(sum) / count;                                                            \
  if (OWNS_COLUMN) STORE(moments + column, mean);                                                  \
  EACH_COLUMN_SHARE(row, rows) {                                                                   \
    const T difference = LOAD(x + row * items + column) - mean;                                    \
    squares += difference * difference;                                                            \
  }                                                                                                \
  squares = TEAM_SUM(squares);                                                                     \
  if (OWNS_COLUMN) STORE(moments + items + column, 1 / ROOT(squares / count + epsilon));
  EACH_TEAM_COLUMN(COLUMN_MOMENTS)
}

/* Sum each plane. An item is one plane. */
GROUP_KERNEL void plane_sums(
  const VIEW float *x, VIEW float *sums, int size, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(plane)
  {
    const float sum = TEAM_SUM(sum_of(x + plane * size, size));
    if (MEMBER == 0) sums[plane] = sum;
  }
}

/* The mean of each channel's `count` elements. An item is one channel. */
GROUP_KERNEL void channel_means(
  const VIEW float *sums, VIEW float *moments, int rows, float count, ulong items, int per_thread)
{
#define MEAN(T, LOAD, STORE, ROOT)                                                                 \
  COLUMN_SUM(T, LOAD, sums)                                                                        \
  if (OWNS_COLUMN) STORE(moments + column, sum / count);
  EACH_TEAM_COLUMN(MEAN)
}

/* Loop over a work-item's elements in runs of one channel, or of consecutive channels if `size` is
 * 1. STATEMENT can use the element's index x and its channel c. */
#define EACH_ELEMENT(first, end, size, STATEMENT)                                                  \
  for (ulong start = first, run; start < end; start += run) {                                      \
    const ulong plane = start / size, channel = plane % channels;                                  \
    if (size == 1) {                                                                               \
      run = min(end - start, channels - channel);                                                  \
      for (ulong i = 0; i < run; i++) {                                                            \
        const ulong x = start + i, c = channel + i;                                                \
        STATEMENT                                                                                  \
      }                                                                                            \
    } else {                                                                                       \
      const ulong c = channel;                                                                     \
      run = min(end - start, (plane + 1) * size - start);                                          \
      for (ulong x = start; x < start + run; x++) { STATEMENT }                                    \
    }                                                                                              \
  }

/* The sum of squared deviations from the channel's mean. An item is one plane. */
GROUP_KERNEL void plane_squares(
  const VIEW float *a, const VIEW float *moments, VIEW float *sums, ulong channels, ulong size,
  ulong items, int per_thread)
{
  EACH_TEAM_ITEM(plane)
  {
    const float sum = TEAM_SUM(squares_of(a + plane * size, moments[plane % channels], size));
    if (MEMBER == 0) sums[plane] = sum;
  }
}

/* The inverse standard deviation of each channel. An item is one channel. */
GROUP_KERNEL void channel_deviations(
  const VIEW float *sums, VIEW float *moments, int rows, float count, float epsilon, ulong items,
  int per_thread)
{
#define DEVIATION(T, LOAD, STORE, ROOT)                                                            \
  COLUMN_SUM(T, LOAD, sums)                                                                        \
  if (OWNS_COLUMN) STORE(moments + items + column, 1 / ROOT(sum / count + epsilon));
  EACH_TEAM_COLUMN(DEVIATION)
}

/* The amount to subtract from the running statistics to move them toward the minibatch's mean and
 * unbiased variance. An item is one channel. */
__kernel void running_stats_update(
  const VIEW float *running, const VIEW float *moments, VIEW float *out, float usual_scale,
  float fresh_scale, float unbiased, float epsilon, ulong items, int per_thread)
{
  EACH_ITEM(c)
  {
    const float inv_std = moments[items + c];
    const float variance = 1 / (inv_std * inv_std) - epsilon;
    const float scale = running[c] == 0 && running[items + c] == 1 ? fresh_scale : usual_scale;
    out[c] = (running[c] - moments[c]) * scale;
    out[items + c] = (running[items + c] - (variance < 0 ? 0 : variance) * unbiased) * scale;
  }
}

/* The mean and inverse standard deviation from the running statistics. An item is one channel.
 * Stale updates from many workers can make a variance temporarily negative, so it is clamped. */
__kernel void running_moments(
  const VIEW float *running, VIEW float *moments, float epsilon, ulong items, int per_thread)
{
  EACH_ITEM(c)
  {
    const float variance = running[items + c];
    moments[c] = running[c];
    moments[items + c] = 1 / sqrt((variance < 0 ? 0 : variance) + epsilon);
  }
}

/* Normalize, scale and shift. An item is one element. */
__kernel void batch_normalize(
  const VIEW float *a, const VIEW float *gain, const VIEW float *bias, const VIEW float *moments,
  VIEW float *out, ulong channels, ulong size, ulong items, int per_thread)
{
  ELEMENT_RANGE
  EACH_ELEMENT(first, end, size, {
    out[x] = (a[x] - moments[c]) * (moments[channels + c] * gain[c]) + bias[c];
  })
}

/* Sum grad_output, and grad_output times the normalized input, into sums[2,items]. An item is one
 * plane. */
GROUP_KERNEL void plane_products(
  const VIEW float *grad_output, const VIEW float *a, const VIEW float *moments, VIEW float *sums,
  ulong channels, ulong size, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(plane)
  {
    const ulong c = plane % channels;
    const __global float *d = grad_output + plane * size;
    const float sum = TEAM_SUM(sum_of(d, size));
    const float products = TEAM_SUM(products_of(d, a + plane * size, moments[c], size));
    if (MEMBER == 0) {
      sums[plane] = sum;
      sums[items + plane] = products * moments[channels + c];
    }
  }
}

/* The input gradient. An item is one element; `out` may alias grad_output. */
__kernel void batch_normalize_gradient(
  const VIEW float *grad_output, const VIEW float *a, const VIEW float *gain,
  const VIEW float *moments, const VIEW float *grad_gain, const VIEW float *grad_bias,
  VIEW float *out, ulong channels, ulong size, float count, ulong items, int per_thread)
{
  ELEMENT_RANGE
  EACH_ELEMENT(first, end, size, {
    const float inv_std = moments[channels + c];
    const float mean_grad = grad_bias[c] / count;
    const float slope = grad_gain[c] / count * inv_std;
    out[x] = gain[c] * inv_std * (grad_output[x] - mean_grad - (a[x] - moments[c]) * slope);
  })
}
