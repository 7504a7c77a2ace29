/* Whole vectors: fill, scaled difference, scale and shift, and clipping by value and by norm; an item is an element.
 *
 * Contraction is off, so that the numpy references, with the same operations in the same order, are
 * equal bit for bit.
 */

#pragma OPENCL FP_CONTRACT OFF

__kernel void fill(__global float *a, ulong a_at, float value, ulong items, int share)
{
  ELEMENTS
  a += a_at;
  for (ulong x = first; x < end; x++) a[x] = value;
}

/* out = (a - b) * factor; out may be a or b. */
__kernel void difference(
  const __global float *a, ulong a_at, const __global float *b, ulong b_at, __global float *out,
  ulong out_at, float factor, ulong items, int share)
{
  ELEMENTS
  ulong x = first;
  a += a_at;
  b += b_at;
  out += out_at;
  EACH_16(x, end) STORE16(out + x, (LOAD16(a + x) - LOAD16(b + x)) * factor);
  for (; x < end; x++) out[x] = (a[x] - b[x]) * factor;
}

/* out = a + row, for every row of a matrix; an item is a row. out may be a. */
__kernel void add_row(
  const __global float *a, ulong a_at, const __global float *row, ulong row_at, __global float *out,
  ulong out_at, int columns, ulong items, int share)
{
  ELEMENTS
  a += a_at;
  row += row_at;
  out += out_at;
  for (ulong r = first; r < end; r++) {
    const __global float *x = a + r * columns;
    __global float *y = out + r * columns;
    ulong c = 0;
    EACH_16(c, (ulong)columns) STORE16(y + c, LOAD16(x + c) + LOAD16(row + c));
    for (; c < (ulong)columns; c++) y[c] = x[c] + row[c];
  }
}

/* Write x * scale + shift, or add it; out may be x. */
__kernel void affine(
  const __global float *x, ulong x_at, __global float *out, ulong out_at, float scale, float shift,
  int accumulate, ulong items, int share)
{
  ELEMENTS
  ulong i = first;
  x += x_at;
  out += out_at;
  EACH_16(i, end)
  {
    const float16 found = LOAD16(x + i) * scale + shift;
    STORE16(out + i, accumulate ? LOAD16(out + i) + found : found);
  }
  for (; i < end; i++) {
    const float found = x[i] * scale + shift;
    out[i] = accumulate ? out[i] + found : found;
  }
}

/* x - x is 0, but NaN for a NaN or an infinity, so that the check of finiteness finds them. */
#define CLIPPED(x) (((x) > limit ? limit : (x) < -limit ? -limit : (x)) + ((x) - (x)))

__kernel void clip_value(__global float *a, ulong a_at, float limit, ulong items, int share)
{
  ELEMENTS
  a += a_at;
  for (ulong x = first; x < end; x++) a[x] = CLIPPED(a[x]);
}

/* Scale a vector to its limit if its norm in units of the limit is over 1; *squares is the norm
 * squared. */
__kernel void clip_norm(
  __global float *a, ulong a_at, const __global float *squares, ulong squares_at, ulong items,
  int share)
{
  ELEMENTS
  const float square = squares[squares_at];
  if (!(square > 1)) return;
  const float factor = 1.0f / sqrt(square);
  a += a_at;
  for (ulong x = first; x < end; x++) a[x] = a[x] * factor;
}
