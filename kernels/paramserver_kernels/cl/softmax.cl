/* Softmax. An item is one row [n]; the summation order depends only on n. */

/* The maximum of this member's share of a row. The result for NaN does not matter, because NaN
 * propagates through the sum. */
static inline float max_of(const __global float *x, int n)
{
  float row_max = TEAM == 1 ? x[0] : -INFINITY;
  int c = MEMBER;
  if (LANES == 16 && n >= 16) {
    float16 running_max = LOAD16(x);
    EACH_16(c, n)
    {
      const float16 v = LOAD16(x + c);
      running_max = v > running_max ? v : running_max;
    }
    float lanes[16];
    *(float16 *)lanes = running_max;
    for (int lane = 0; lane < 16; lane++) row_max = lanes[lane] > row_max ? lanes[lane] : row_max;
  }
  for (; c < n; c += TEAM) row_max = x[c] > row_max ? x[c] : row_max;
  return row_max;
}

GROUP_KERNEL void softmax(const VIEW float *x, VIEW float *out, int n, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    const __global float *from = x + row * n;
    __global float *to = out + row * n;
    const float row_max = TEAM_MAX(max_of(from, n));
    const float total = TEAM_SUM(exponentials(from, row_max, to, n));
#define PROBABILITY(LOAD) LOAD(to + c) / total
    MAP_ROW(PROBABILITY)
  }
}
