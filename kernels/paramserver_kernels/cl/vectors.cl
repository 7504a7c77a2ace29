/* Elementwise operations: fill, scaled difference, scale and shift, and clipping by value and by
 * norm. An item is one element.
 *
 * FP contraction is off, so results are bit-identical to the NumPy references, which perform the
 * same operations in the same order.
 */

#pragma OPENCL FP_CONTRACT OFF

__kernel void fill(__global float *a, ulong a_off, float value, ulong items, int per_thread)
{
  ELEMENT_RANGE
  a += a_off;
  for (ulong x = first; x < end; x++) a[x] = value;
}

/* out = (a - b) * factor; out may alias a or b. */
__kernel void difference(
  const __global float *a, ulong a_off, const __global float *b, ulong b_off, __global float *out,
  ulong out_off, float factor, ulong items, int per_thread)
{
  ELEMENT_RANGE
  ulong x = first;
  a += a_off;
  b += b_off;
  out += out_off;
  EACH_16(x, end) STORE16(out + x, (LOAD16(a + x) - LOAD16(b + x)) * factor);
  for (; x < end; x++) out[x] = (a[x] - b[x]) * factor;
}

/* out = a + row, broadcast over the rows of a matrix. out may alias a. */
__kernel void add_row(
  const __global float *a, ulong a_off, const __global float *row, ulong row_off,
  __global float *out, ulong out_off, int columns, ulong items, int per_thread)
{
  ELEMENT_RANGE
  a += a_off;
  row += row_off;
  out += out_off;
  for (ulong start = first, column = first % columns, run; start < end; start += run, column = 0) {
    const __global float *x = a + start, *added = row + column;
    __global float *y = out + start;
    ulong c = 0;
    run = min(end - start, columns - column);
    EACH_16(c, run) STORE16(y + c, LOAD16(x + c) + LOAD16(added + c));
    for (; c < run; c++) y[c] = x[c] + added[c];
  }
}

/* out = x * scale + shift, or with `accumulate` out += that; out may alias x. */
__kernel void affine(
  const __global float *x, ulong x_off, __global float *out, ulong out_off, float scale,
  float shift, int accumulate, ulong items, int per_thread)
{
  ELEMENT_RANGE
  ulong i = first;
  x += x_off;
  out += out_off;
  EACH_16(i, end)
  {
    const float16 result = LOAD16(x + i) * scale + shift;
    STORE16(out + i, accumulate ? LOAD16(out + i) + result : result);
  }
  for (; i < end; i++) {
    const float result = x[i] * scale + shift;
    out[i] = accumulate ? out[i] + result : result;
  }
}

/* Adding x - x (normally 0) turns NaN and infinity into NaN, so they stay detectable. */
#define CLIPPED(x) (((x) > limit ? limit : (x) < -limit ? -limit : (x)) + ((x) - (x)))

__kernel void clip_value(__global float *a, ulong a_off, float limit, ulong items, int per_thread)
{
  ELEMENT_RANGE
  a += a_off;
  for (ulong x = first; x < end; x++) a[x] = CLIPPED(a[x]);
}

/* Rescale a vector to the norm limit if it exceeds it; *squares is (norm / limit)^2. */
__kernel void clip_norm(
  __global float *a, ulong a_off, const __global float *squares, ulong squares_off, ulong items,
  int per_thread)
{
  ELEMENT_RANGE
  const float square = squares[squares_off];
  if (!(square > 1)) return;
  const float factor = 1.0f / sqrt(square);
  a += a_off;
  for (ulong x = first; x < end; x++) a[x] = a[x] * factor;
}
