/* Bounds on the L2 norm of each column of a matrix; an item is a column. */

/* Write w[rows,items] with columns scaled down to the limit where they are longer. */
__kernel void max_norm(
  const __global float *w, ulong w_at, __global float *out, ulong out_at, int rows, float limit,
  ulong items, int share)
{
  ELEMENTS
  ulong column = first;
  w += w_at;
  out += out_at;
  EACH_16(column, end)
  {
    float16 square = 0;
    for (int row = 0; row < rows; row++) {
      const float16 x = LOAD16(w + row * items + column);
      square += x * x;
    }
    const float16 norm = SQRT_16(square), factor = norm > limit ? limit / norm : (float16)1;
    for (int row = 0; row < rows; row++)
      STORE16(out + row * items + column, LOAD16(w + row * items + column) * factor);
  }
  for (; column < end; column++) {
    float square = 0;
    for (int row = 0; row < rows; row++) {
      const float x = w[row * items + column];
      square += x * x;
    }
    const float norm = sqrt(square), factor = norm > limit ? limit / norm : 1;
    for (int row = 0; row < rows; row++)
      out[row * items + column] = w[row * items + column] * factor;
  }
}

/* Write the gradient by w from the one by the scaled columns: what lies along a column has no effect. */
__kernel void max_norm_gradient(
  const __global float *delta, ulong delta_at, const __global float *w, ulong w_at,
  __global float *out, ulong out_at, int rows, float limit, ulong items, int share)
{
  ELEMENTS
  ulong column = first;
  delta += delta_at;
  w += w_at;
  out += out_at;
  EACH_16(column, end)
  {
    float16 square = 0, along = 0;
    for (int row = 0; row < rows; row++) {
      const float16 x = LOAD16(w + row * items + column);
      square += x * x;
      along += x * LOAD16(delta + row * items + column);
    }
    const float16 norm = SQRT_16(square), factor = norm > limit ? limit / norm : (float16)1;
    const float16 part = norm > limit ? along / square : (float16)0;
    for (int row = 0; row < rows; row++) {
      const ulong at = row * items + column;
      STORE16(out + at, (LOAD16(delta + at) - LOAD16(w + at) * part) * factor);
    }
  }
  for (; column < end; column++) {
    float square = 0, along = 0;
    for (int row = 0; row < rows; row++) {
      const float x = w[row * items + column];
      square += x * x;
      along += x * delta[row * items + column];
    }
    const float norm = sqrt(square), factor = norm > limit ? limit / norm : 1;
    const float part = norm > limit ? along / square : 0;
    for (int row = 0; row < rows; row++) {
      const ulong at = row * items + column;
      out[at] = (delta[at] - w[at] * part) * factor;
    }
  }
}
