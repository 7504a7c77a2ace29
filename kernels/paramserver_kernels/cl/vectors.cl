/* Elementwise operations: fill, scaled difference, scale and shift, and clipping by value and by
 * norm. An item is one element.
 *
 * FP contraction is off, so results are bit-identical to the NumPy references, which perform the
 * same operations in the same order.
 */

#pragma OPENCL FP_CONTRACT OFF

__kernel void fill(VIEW float *a, float value, ulong items, int per_thread)
{
  ELEMENT_RANGE
  for (ulong x = first; x < end; x++) a[x] = value;
}

/* out = (a - b) * factor; out may alias a or b. */
__kernel void difference(
  const VIEW float *a, const VIEW float *b, VIEW float *out, float factor, ulong items,
  int per_thread)
{
  ELEMENT_RANGE
  ulong x = first;
  EACH_16(x, end) STORE16(out + x, (LOAD16(a + x) - LOAD16(b + x)) * factor);
  for (; x < end; x++) out[x] = (a[x] - b[x]) * factor;
}

/* out = a + row, broadcast over the rows of a matrix. out may alias a. */
__kernel void add_row(
  const VIEW float *a, const VIEW float *row, VIEW float *out, int columns, ulong items,
  int per_thread)
{
  ELEMENT_RANGE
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
  const VIEW float *x, VIEW float *out, float scale, float shift, int accumulate, ulong items,
  int per_thread)
{
  ELEMENT_RANGE
  ulong i = first;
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

__kernel void clip_value(VIEW float *a, float limit, ulong items, int per_thread)
{
  ELEMENT_RANGE
  for (ulong x = first; x < end; x++) a[x] = CLIPPED(a[x]);
}

/* Rescale a vector to the norm limit if it exceeds it; *squares is (norm / limit)^2. */
__kernel void clip_norm(VIEW float *a, const VIEW float *squares, ulong items, int per_thread)
{
  ELEMENT_RANGE
  const float square = squares[0];
  if (!(square > 1)) return;
  const float factor = 1.0f / sqrt(square);
  for (ulong x = first; x < end; x++) a[x] = a[x] * factor;
}
