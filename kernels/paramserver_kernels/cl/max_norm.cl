/* Max-norm constraint on each column of a matrix. An item is one column. */

/* Copy w[rows,items], rescaling the columns whose L2 norm exceeds `limit`. */
__kernel void max_norm(
  const __global float *w, ulong w_off, __global float *out, ulong out_off, int rows, float limit,
  ulong items, int per_thread)
{
  ELEMENT_RANGE
  ulong column = first;
  w += w_off;
  out += out_off;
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

/* The gradient with respect to w. For a rescaled column, the radial component is removed. */
__kernel void max_norm_gradient(
  const __global float *grad_output, ulong grad_output_off, const __global float *w, ulong w_off,
  __global float *out, ulong out_off, int rows, float limit, ulong items, int per_thread)
{
  ELEMENT_RANGE
  ulong column = first;
  grad_output += grad_output_off;
  w += w_off;
  out += out_off;
  EACH_16(column, end)
  {
    float16 square = 0, inner = 0;
    for (int row = 0; row < rows; row++) {
      const float16 x = LOAD16(w + row * items + column);
      square += x * x;
      inner += x * LOAD16(grad_output + row * items + column);
    }
    const float16 norm = SQRT_16(square), factor = norm > limit ? limit / norm : (float16)1;
    const float16 projection = norm > limit ? inner / square : (float16)0;
    for (int row = 0; row < rows; row++) {
      const ulong at = row * items + column;
      STORE16(out + at, (LOAD16(grad_output + at) - LOAD16(w + at) * projection) * factor);
    }
  }
  for (; column < end; column++) {
    float square = 0, inner = 0;
    for (int row = 0; row < rows; row++) {
      const float x = w[row * items + column];
      square += x * x;
      inner += x * grad_output[row * items + column];
    }
    const float norm = sqrt(square), factor = norm > limit ? limit / norm : 1;
    const float projection = norm > limit ? inner / square : 0;
    for (int row = 0; row < rows; row++) {
      const ulong at = row * items + column;
      out[at] = (grad_output[at] - w[at] * projection) * factor;
    }
  }
}
