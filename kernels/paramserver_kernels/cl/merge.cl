/* Kernels for merge and reshape layers: combine, copy columns, transpose, normalize, distance.
 *
 * FP contraction is off, so elementwise results are bit-identical on every device.
 */

#pragma OPENCL FP_CONTRACT OFF


#define MULTIPLY 1
#define MAX 2

/* The elementwise sum, product or maximum of the first `count` of eight arrays, times `scale`.
 * `out` may alias one of them. */
__kernel void combine(
  const VIEW float *a0, const VIEW float *a1, const VIEW float *a2, const VIEW float *a3,
  const VIEW float *a4, const VIEW float *a5, const VIEW float *a6, const VIEW float *a7,
  VIEW float *out, int kind, int count, float scale, ulong items, int per_thread)
{
  ELEMENT_RANGE
  const __global float *const a[8] = {a0, a1, a2, a3, a4, a5, a6, a7};
  ulong x = first;
#define COMBINE(T, LOAD, STORE)                                                                    \
  T result = LOAD(a[0] + x);                                                                       \
  for (int i = 1; i < count; i++) {                                                                \
    const T other = LOAD(a[i] + x);                                                                \
    if (kind == MULTIPLY)                                                                          \
      result = result * other;                                                                     \
    else if (kind == MAX)                                                                          \
      result = other > result || other != other ? other : result;                                  \
    else                                                                                           \
      result = result + other;                                                                     \
  }                                                                                                \
  STORE(out + x, result * scale);
  EACH_16(x, end) { COMBINE(float16, LOAD16, STORE16) }
  for (; x < end; x++) { COMBINE(float, *, STORE1) }
}

/* The gradient with respect to array `index`: grad_output times `scale` for a sum, times the other
 * arrays for a product, and for a maximum only where this array is the first maximum. */
__kernel void combine_gradient(
  const VIEW float *a0, const VIEW float *a1, const VIEW float *a2, const VIEW float *a3,
  const VIEW float *a4, const VIEW float *a5, const VIEW float *a6, const VIEW float *a7,
  const VIEW float *grad_output, VIEW float *out, int kind, int count, float scale, int index,
  ulong items, int per_thread)
{
  ELEMENT_RANGE
  const __global float *const a[8] = {a0, a1, a2, a3, a4, a5, a6, a7};
  ulong x = first;
#define COMBINE_GRADIENT(T, LOAD, STORE)                                                           \
  T factor = scale;                                                                                \
  if (kind == MULTIPLY)                                                                            \
    for (int i = 0; i < count; i++) factor = i == index ? factor : factor * LOAD(a[i] + x);        \
  if (kind == MAX) {                                                                               \
    const T mine = LOAD(a[index] + x);                                                             \
    for (int i = 0; i < index; i++) factor = LOAD(a[i] + x) >= mine ? (T)0 : factor;               \
    for (int i = index + 1; i < count; i++) factor = LOAD(a[i] + x) > mine ? (T)0 : factor;        \
  }                                                                                                \
  STORE(out + x, LOAD(grad_output + x) * factor);
  EACH_16(x, end) { COMBINE_GRADIENT(float16, LOAD16, STORE16) }
  for (; x < end; x++) { COMBINE_GRADIENT(float, *, STORE1) }
}

/* Loop over a work-item's items in runs that stay within one row of `columns` items. */
#define EACH_RUN(row, column, run, columns)                                                        \
  for (ulong item = get_global_id(0) * (ulong)per_thread, end = min(item + per_thread, items),     \
       run, row, column;                                                                           \
       row = item / (columns), column = item % (columns),                                          \
             run = min(end - item, (columns) - column), item < end;                                \
       item += run)

/* Copy `columns` columns, starting at column `from_first` of a matrix of width `from_width`, into
 * another matrix. An item is one element. */
__kernel void copy_columns(
  const VIEW float *from, VIEW float *to, ulong columns, ulong from_width, ulong from_first,
  ulong to_width, ulong to_first, ulong items, int per_thread)
{
  EACH_RUN(row, column, run, columns)
  {
    const __global float *f = from + row * from_width + from_first + column;
    __global float *t = to + row * to_width + to_first + column;
    ulong x = 0;
    EACH_16(x, run) STORE16(t + x, LOAD16(f + x));
    for (; x < run; x++) t[x] = f[x];
  }
}

/* Transpose a batch of matrices [rows, columns]. An item is one element of `to`, or on a GPU one
 * tile of 16 x 16. */
GROUP_KERNEL void transpose(
  const VIEW float *from, VIEW float *to, ulong rows, ulong columns, ulong items, int per_thread)
{
#if GPU
  /* A tile passes through local memory, so that both reads and writes coalesce. One column of padding
   * avoids bank conflicts. */
  __local float tile[16][17];
  /* The id is narrowed first, because Intel's CPU runtime crashes if it is divided as a size_t. */
  const int item = get_local_id(0), x = item % 16, y = item / 16;
  const uint at = get_group_id(0), across = (columns + 15) / 16, down = (rows + 15) / 16;
  const ulong start = at / (down * across) * rows * columns;
  const ulong row = at / across % down * 16, column = at % across * 16;
  if (row + y < rows && column + x < columns)
    tile[y][x] = from[start + (row + y) * columns + column + x];
  barrier(CLK_LOCAL_MEM_FENCE);
  if (row + x < rows && column + y < columns)
    to[start + (column + y) * rows + row + x] = tile[x][y];
#else
  EACH_RUN(line, row, run, rows)
  {
    const __global float *f = from + line / columns * (rows * columns) +
                              row * columns + line % columns;
    for (ulong x = 0; x < run; x++) to[item + x] = f[x * columns];
  }
#endif
}

/* This member's share of the dot product and of the squared distance of two rows. */
#define PRODUCT(LOAD) LOAD(a + c) * LOAD(b + c)
#define SQUARE(LOAD) (LOAD(a + c) - LOAD(b + c)) * (LOAD(a + c) - LOAD(b + c))
DEFINE_ROW_SUM(dot_product, (const __global float *a, const __global float *b, int n), PRODUCT)
DEFINE_ROW_SUM(squared_distance, (const __global float *a, const __global float *b, int n), SQUARE)

/* 1 / L2 norm from the squared norm; 0 for a zero row. */
static inline float inverse_norm(float square) { return square == 0 ? 0 : 1 / sqrt(square); }

/* Divide a row [n] by its L2 norm. An item is one row. */
GROUP_KERNEL void l2_normalize(
  const VIEW float *x, VIEW float *out, int n, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    const __global float *from = x + row * n;
    __global float *to = out + row * n;
    const float inverse = inverse_norm(TEAM_SUM(dot_product(from, from, n)));
#define UNIT(LOAD) LOAD(from + c) * inverse
    MAP_ROW(UNIT)
  }
}

/* The gradient of l2_normalize: the component of grad_output orthogonal to x, divided by the norm. */
GROUP_KERNEL void l2_normalize_gradient(
  const VIEW float *grad_output, const VIEW float *x, VIEW float *out, int n, ulong items,
  int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    const __global float *d = grad_output + row * n;
    const __global float *from = x + row * n;
    __global float *to = out + row * n;
    const float inverse = inverse_norm(TEAM_SUM(dot_product(from, from, n)));
    const float projection = TEAM_SUM(dot_product(d, from, n)) * inverse;
#define ORTHOGONAL(LOAD) (LOAD(d + c) - LOAD(from + c) * inverse * projection) * inverse
    MAP_ROW(ORTHOGONAL)
  }
}

/* The L2 distance between two rows [n]. An item is one pair of rows. */
GROUP_KERNEL void row_distances(
  const VIEW float *a, const VIEW float *b, VIEW float *out, int n, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    const float square = TEAM_SUM(squared_distance(a + row * n, b + row * n, n));
    if (MEMBER == 0) out[row] = sqrt(square);
  }
}

/* The gradient of row_distances with respect to a; 0 where the rows are equal. */
GROUP_KERNEL void row_distances_gradient(
  const VIEW float *grad_output, const VIEW float *a, const VIEW float *b, VIEW float *out, int n,
  ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    const __global float *row_a = a + row * n, *from = b + row * n;
    __global float *to = out + row * n;
    const float factor =
      grad_output[row] * inverse_norm(TEAM_SUM(squared_distance(row_a, from, n)));
#define SCALED_DIFFERENCE(LOAD) (LOAD(row_a + c) - LOAD(from + c)) * factor
    MAP_ROW(SCALED_DIFFERENCE)
  }
}
