/* Prefetching, if the compiler has a builtin for it. */

/* Prefetch into the first-level cache, for the next reads. */
static inline void soon(const __global float *at)
{
#if PREFETCH
  __builtin_prefetch((const void *)(size_t)at);
#endif
}

/* Prefetch into the second-level cache, for reads after the current block: the first level is full. */
static inline void later(const __global float *at)
{
#if PREFETCH
  __builtin_prefetch((const void *)(size_t)at, 0, 2);
#endif
}

/* The cache lines of a panel of B, 16 values each: one of every row; or of a transposed B the first
 * lines of 16 rows, then their second lines. */
#if B_TRANSPOSED
#define LINE_OF_B(at, line, stride) ((at) + (size_t)((line) % 16) * (stride) + (line) / 16 * 16)
#else
#define LINE_OF_B(at, line, stride) ((at) + (size_t)(line) * (stride))
#endif
