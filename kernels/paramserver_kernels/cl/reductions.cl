/* Reductions with a fixed summation order.
 *
 * FP contraction is off, so results are bit-identical to the NumPy references, which perform the
 * same operations in the same order. The exception is column_sum on a GPU,
 * where a team shares a column.
 */

#pragma OPENCL FP_CONTRACT OFF

#define CHUNK 256

/* Sum the rows of a[rows,items] into out[items]. */
GROUP_KERNEL void column_sum(
  const VIEW float *a, VIEW float *out, int rows, ulong items, int per_thread)
{
#define STORE_SUM(T, LOAD, STORE, ROOT)                                                            \
  COLUMN_SUM(T, LOAD, a)                                                                           \
  if (OWNS_COLUMN) STORE(out + column, sum);
  EACH_TEAM_COLUMN(STORE_SUM)
}

/* Sum a[size] in chunks of 256, one per item. The first pass sums (a * factor)^2; later passes sum
 * the partial sums until one is left. Each chunk is accumulated in 16 lanes and then reduced
 * pairwise, so the summation order depends only on the size. On a GPU, the lanes are the 16 members
 * of a team. */
GROUP_KERNEL void sum_chunks(
  const VIEW float *a, VIEW float *out, ulong size, float factor, int squares, ulong items,
  int per_thread)
{
  EACH_TEAM_ITEM(chunk)
  {
    const ulong stop = min((chunk + 1) * CHUNK, size);
#if GPU
    float sum = 0;
    for (ulong x = chunk * CHUNK + MEMBER; x < stop; x += TEAM) {
      const float scaled = a[x] * factor;
      sum += squares ? scaled * scaled : a[x];
    }
    sum = TEAM_SUM(sum);
    if (MEMBER == 0) out[chunk] = sum;
#else
    float16 sum = 0;
    for (ulong x = chunk * CHUNK; x < stop; x += 16) {
      float16 value = load_partial(a + x, stop - x);
      if (squares) {
        value = value * factor;
        value = value * value;
      }
      sum = sum + value;
    }
    out[chunk] = sum_16(sum);
#endif
  }
}
