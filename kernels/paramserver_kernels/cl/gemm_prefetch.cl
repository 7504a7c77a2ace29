/* Software prefetching, if the compiler supports it. */

/* Prefetch into L1 cache, for imminent reads. */
static inline void prefetch_l1(const __global float *at)
{
#if PREFETCH
  __builtin_prefetch((const void *)(size_t)at);
#endif
}

/* Prefetch into L2 cache, for reads after the current block, which fills L1. */
static inline void prefetch_l2(const __global float *at)
{
#if PREFETCH
  __builtin_prefetch((const void *)(size_t)at, 0, 2);
#endif
}

/* The cache lines (16 floats each) of a panel of B, in prefetch order: one per row, or for a
 * transposed B the first line of 16 rows, then their second lines, and so on. */
#if B_TRANSPOSED
#define LINE_OF_B(at, line, stride) ((at) + (size_t)((line) % 16) * (stride) + (line) / 16 * 16)
#else
#define LINE_OF_B(at, line, stride) ((at) + (size_t)(line) * (stride))
#endif
