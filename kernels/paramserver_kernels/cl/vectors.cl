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
#define DIFFERENCE(SUFFIX, LOAD) (LOAD(a + i) - LOAD(b + i)) * factor
  MAP_ELEMENTS(DIFFERENCE)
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
#define SCALED(LOAD) (LOAD(x + i) * scale + shift)
#define AFFINE(SUFFIX, LOAD) (accumulate ? LOAD(out + i) + SCALED(LOAD) : SCALED(LOAD))
  MAP_ELEMENTS(AFFINE)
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

/* See `clip_factors` in engine/magnitude.py, and the gate in optimizers.cl. */
__kernel void clip_step(
  VIEW float *total, VIEW float *excess, const VIEW float *excess_square, const VIEW float *gate,
  int slot, float rows, float limit, float least, ulong items, int per_thread)
{
  ELEMENT_RANGE
  for (int earlier = 0; earlier < 16; earlier++)
    if (!(gate[earlier] <= gate[16])) return;
  const float norm = sqrt(gate[slot]), excess_norm = sqrt(excess_square[0]);
  float kept = 1, released = 0, retained = 0;
  if (norm > limit) {
    kept = fmax(limit / norm, least);
  } else {
    if (excess_norm == 0) return;
    released = norm + excess_norm > limit ? (limit - norm) / excess_norm : 1;
    retained = 1 - released;
  }
  for (ulong x = first; x < end; x++) {
    const float gradient = total[x], earlier = excess[x];
    total[x] = gradient * kept + earlier * (released * rows);
    excess[x] = earlier * retained + gradient * ((1 - kept) / rows);
  }
}
