/* What vertices of a graph do between layers: combine equal arrays, copy parts, compare rows.
 *
 * Contraction is off, so that elementwise results are equal on every device.
 */

#pragma OPENCL FP_CONTRACT OFF

#define STORE1(p, v) *(p) = v
#define PLAIN(p) *(p)

#define ARRAY(i) const __global float *a##i, ulong a##i##_at
#define EIGHT ARRAY(0), ARRAY(1), ARRAY(2), ARRAY(3), ARRAY(4), ARRAY(5), ARRAY(6), ARRAY(7)
#define EACH_OF_EIGHT                                                                              \
  const __global float *const a[8] = {a0 + a0_at, a1 + a1_at, a2 + a2_at, a3 + a3_at,              \
                                      a4 + a4_at, a5 + a5_at, a6 + a6_at, a7 + a7_at};

#define MULTIPLY 1
#define MAX 2

/* An element of out is the sum, the product or the largest of the arrays' elements, times `scale`. The
 * first `count` of eight arrays count. `out` may be one of them. */
__kernel void combine(
  EIGHT, __global float *out, ulong out_at, int kind, int count, float scale, ulong items, int share)
{
  ELEMENTS
  EACH_OF_EIGHT
  ulong x = first;
  out += out_at;
#define COMBINE(T, LOAD, STORE)                                                                    \
  T found = LOAD(a[0] + x);                                                                        \
  for (int i = 1; i < count; i++) {                                                                \
    const T other = LOAD(a[i] + x);                                                                \
    if (kind == MULTIPLY)                                                                          \
      found = found * other;                                                                       \
    else if (kind == MAX)                                                                          \
      found = other > found || other != other ? other : found;                                     \
    else                                                                                           \
      found = found + other;                                                                       \
  }                                                                                                \
  STORE(out + x, found * scale);
  EACH_16(x, end) { COMBINE(float16, LOAD16, STORE16) }
  for (; x < end; x++) { COMBINE(float, PLAIN, STORE1) }
}

/* The gradient by array `by`: delta times the scale, the product of the others, or 1 where no array is
 * larger and none before it is equal. */
__kernel void combine_gradient(
  EIGHT, const __global float *delta, ulong delta_at, __global float *out, ulong out_at, int kind,
  int count, float scale, int by, ulong items, int share)
{
  ELEMENTS
  EACH_OF_EIGHT
  ulong x = first;
  delta += delta_at;
  out += out_at;
#define COMBINE_GRADIENT(T, LOAD, STORE)                                                           \
  T factor = scale;                                                                                \
  if (kind == MULTIPLY)                                                                            \
    for (int i = 0; i < count; i++) factor = i == by ? factor : factor * LOAD(a[i] + x);           \
  if (kind == MAX) {                                                                               \
    const T mine = LOAD(a[by] + x);                                                                \
    for (int i = 0; i < by; i++) factor = LOAD(a[i] + x) >= mine ? (T)0 : factor;                  \
    for (int i = by + 1; i < count; i++) factor = LOAD(a[i] + x) > mine ? (T)0 : factor;           \
  }                                                                                                \
  STORE(out + x, LOAD(delta + x) * factor);
  EACH_16(x, end) { COMBINE_GRADIENT(float16, LOAD16, STORE16) }
  for (; x < end; x++) { COMBINE_GRADIENT(float, PLAIN, STORE1) }
}

/* Go from item to end by runs in one row of `columns` items. */
#define EACH_RUN(row, column, run, columns)                                                        \
  for (ulong item = get_global_id(0) * (ulong)share, end = min(item + share, items), run, row,     \
             column;                                                                               \
       row = item / (columns), column = item % (columns),                                          \
             run = min(end - item, (columns) - column), item < end;                                \
       item += run)

/* Copy columns of a matrix of width `from_width`, from column `from_first` on, to those of another
 * matrix. An item is an element. */
__kernel void copy_columns(
  const __global float *from, ulong from_at, __global float *to, ulong to_at, ulong columns,
  ulong from_width, ulong from_first, ulong to_width, ulong to_first, ulong items,
  int share)
{
  EACH_RUN(row, column, run, columns)
  {
    const __global float *f = from + from_at + row * from_width + from_first + column;
    __global float *t = to + to_at + row * to_width + to_first + column;
    ulong x = 0;
    EACH_16(x, run) STORE16(t + x, LOAD16(f + x));
    for (; x < run; x++) t[x] = f[x];
  }
}

/* Transpose matrices [rows, columns], one after another; an item is an element of `to`. */
__kernel void transpose(
  const __global float *from, ulong from_at, __global float *to, ulong to_at, ulong rows,
  ulong columns, ulong items, int share)
{
  EACH_RUN(line, row, run, rows)
  {
    const __global float *f = from + from_at + line / columns * (rows * columns) +
                              row * columns + line % columns;
    for (ulong x = 0; x < run; x++) to[to_at + item + x] = f[x * columns];
  }
}

/* The sum of a row's products, and of its squared differences. */
#define ROW_SUM(NAME, TERM)                                                                        \
  static inline float NAME(const __global float *a, const __global float *b, int n)                \
  {                                                                                                \
    float16 sums = 0;                                                                              \
    float sum = 0;                                                                                 \
    int c = 0;                                                                                     \
    EACH_16(c, n) sums += TERM(LOAD16);                                                            \
    for (; c < n; c++) sum += TERM(PLAIN);                                                         \
    return sum + sum_16(sums);                                                                     \
  }
#define PRODUCT(LOAD) LOAD(a + c) * LOAD(b + c)
#define SQUARE(LOAD) (LOAD(a + c) - LOAD(b + c)) * (LOAD(a + c) - LOAD(b + c))
ROW_SUM(products_of, PRODUCT)
ROW_SUM(squares_between, SQUARE)

/* 1 / length of a row, from its square; 0 for a row of zeros. */
static inline float inverse_length(float square) { return square == 0 ? 0 : 1 / sqrt(square); }

/* Write an expression to each element of a row. */
#define EACH_OF_ROW(EXPRESSION)                                                                    \
  int c = 0;                                                                                       \
  EACH_16(c, n) STORE16(to + c, EXPRESSION(LOAD16)); \
  for (; c < n; c++) to[c] = EXPRESSION(PLAIN);

/* Divide a row [n] by its length; an item is a row. */
__kernel void unit_rows(
  const __global float *x, ulong x_at, __global float *out, ulong out_at, int n, ulong items,
  int share)
{
  EACH_ITEM(row)
  {
    const __global float *from = x + x_at + row * n;
    __global float *to = out + out_at + row * n;
    const float inverse = inverse_length(products_of(from, from, n));
#define UNIT(LOAD) LOAD(from + c) * inverse
    EACH_OF_ROW(UNIT)
  }
}

/* Its gradient: what of delta is at right angles to x, divided by the length. */
__kernel void unit_rows_gradient(
  const __global float *delta, ulong delta_at, const __global float *x, ulong x_at,
  __global float *out, ulong out_at, int n, ulong items, int share)
{
  EACH_ITEM(row)
  {
    const __global float *d = delta + delta_at + row * n;
    const __global float *from = x + x_at + row * n;
    __global float *to = out + out_at + row * n;
    const float inverse = inverse_length(products_of(from, from, n));
    const float along = products_of(d, from, n) * inverse;
#define ACROSS(LOAD) (LOAD(d + c) - LOAD(from + c) * inverse * along) * inverse
    EACH_OF_ROW(ACROSS)
  }
}

/* The distance of two rows [n]; an item is a pair. */
__kernel void row_distances(
  const __global float *a, ulong a_at, const __global float *b, ulong b_at, __global float *out,
  ulong out_at, int n, ulong items, int share)
{
  EACH_ITEM(row)
  out[out_at + row] = sqrt(squares_between(a + a_at + row * n, b + b_at + row * n, n));
}

/* Its gradient by a; where the rows are equal it is 0. */
__kernel void row_distances_gradient(
  const __global float *delta, ulong delta_at, const __global float *a, ulong a_at,
  const __global float *b, ulong b_at, __global float *out, ulong out_at, int n,
  ulong items, int share)
{
  EACH_ITEM(row)
  {
    const __global float *of = a + a_at + row * n, *from = b + b_at + row * n;
    __global float *to = out + out_at + row * n;
    const float factor = delta[delta_at + row] * inverse_length(squares_between(of, from, n));
#define AWAY(LOAD) (LOAD(of + c) - LOAD(from + c)) * factor
    EACH_OF_ROW(AWAY)
  }
}
