/* Reductions with a fixed summation order.
 *
 * FP contraction is off, so results are bit-identical to the NumPy references, which perform the
 * same operations in the same order.
 */

#pragma OPENCL FP_CONTRACT OFF

#define CHUNK 256

/* Sum the rows of a[rows,items] into out[items]. */
__kernel void column_sum(
  const __global float *a, ulong a_off, __global float *out, ulong out_off, int rows, ulong items,
  int per_thread)
{
  ELEMENT_RANGE
  ulong column = first;
  a += a_off;
  out += out_off;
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

/* Sum a[size] in chunks of 256, one per item. The first pass sums (a * factor)^2; later passes sum
 * the partial sums until one is left. Each chunk is accumulated in 16 lanes and then reduced
 * pairwise, so the summation order depends only on the size. */
__kernel void sum_chunks(
  const __global float *a, ulong a_off, __global float *out, ulong out_off, ulong size,
  float factor, int squares, ulong items, int per_thread)
{
  a += a_off;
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
    out[out_off + chunk] = sum_16(sum);
  }
}
