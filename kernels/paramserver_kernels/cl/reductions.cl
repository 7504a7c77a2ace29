/* Sums in one fixed order, and the check of finiteness.
 *
 * Contraction is off, so that the numpy references, which do the same operations in the same order, are
 * equal bit for bit.
 */

#pragma OPENCL FP_CONTRACT OFF

#define CHUNK 256

/* Sum the rows of a[rows,items] into out[items]. */
__kernel void column_sum(
  const __global float *a, ulong a_at, __global float *out, ulong out_at, int rows, ulong items,
  int share)
{
  ELEMENTS
  ulong column = first;
  a += a_at;
  out += out_at;
  EACH_16(column, end)
  {
    float16 sum = 0;
    for (int row = 0; row < rows; row++) sum += LOAD16(a + row * items + column);
    STORE16(out + column, sum);
  }
  for (; column < end; column++) {
    float sum = 0;
    for (int row = 0; row < rows; row++) sum += a[row * items + column];
    out[column] = sum;
  }
}

/* Sum a[size] by chunks of 256, which are the items; of the first pass, the squares of the elements times
 * the factor. Further passes sum the chunks' sums until one is left. A chunk is summed in 16 lanes, which
 * are added up by halves, so that the order of summation depends on the size alone. */
__kernel void sum_chunks(
  const __global float *a, ulong a_at, __global float *out, ulong out_at, ulong size,
  float factor, int squares, ulong items, int share)
{
  a += a_at;
  EACH_ITEM(chunk)
  {
    const ulong stop = min((chunk + 1) * CHUNK, size);
    float16 sum = 0;
    for (ulong x = chunk * CHUNK; x < stop; x += 16) {
      float16 value = 0;
      if (x + 16 <= stop)
        value = LOAD16(a + x);
      else
        for (ulong lane = 0; x + lane < stop; lane++) ((float *)&value)[lane] = a[x + lane];
      if (squares) {
        value = value * factor;
        value = value * value;
      }
      sum = sum + value;
    }
    out[out_at + chunk] = sum_16(sum);
  }
}
