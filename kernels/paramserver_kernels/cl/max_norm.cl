/* Max-norm constraint on each column of a matrix. An item is one column. */

/* Copy w[rows,items], rescaling the columns whose L2 norm exceeds `limit`. */
GROUP_KERNEL void max_norm(
  const VIEW float *w, VIEW float *out, int rows, float limit, ulong items, int per_thread)
{
#define RESCALE(T, LOAD, STORE, ROOT)                                                              \
  T square = 0;                                                                                    \
  EACH_COLUMN_SHARE(row, rows) {                                                                   \
    const T x = LOAD(w + row * items + column);                                                    \
    square += x * x;                                                                               \
  }                                                                                                \
  const T norm = ROOT(TEAM_SUM(square)), factor = norm > limit ? limit / norm : (T)1;              \
  EACH_COLUMN_SHARE(row, rows)                                                                     \
    STORE(out + row * items + column, LOAD(w + row * items + column) * factor);
  EACH_TEAM_COLUMN(RESCALE)
}

/* The gradient with respect to w. For a rescaled column, the radial component is removed. */
GROUP_KERNEL void max_norm_gradient(
  const VIEW float *grad_output, const VIEW float *w, VIEW float *out, int rows, float limit,
  ulong items, int per_thread)
{
#define RESCALE_GRADIENT(T, LOAD, STORE, ROOT)                                                     \
  T square = 0, inner = 0;                                                                         \
  EACH_COLUMN_SHARE(row, rows) {                                                                   \
    const T x = LOAD(w + row * items + column);                                                    \
    square += x * x;                                                                               \
    inner += x * LOAD(grad_output + row * items + column);                                         \
  }                                                                                                \
  square = TEAM_SUM(square);                                                                       \
  inner = TEAM_SUM(inner);                                                                         \
  const T norm = ROOT(square), factor = norm > limit ? limit / norm : (T)1;                        \
  const T projection = norm > limit ? inner / square : (T)0;                                       \
  EACH_COLUMN_SHARE(row, rows) {                                                                   \
    const ulong at = row * items + column;                                                         \
    STORE(out + at, (LOAD(grad_output + at) - LOAD(w + at) * projection) * factor);                \
  }
  EACH_TEAM_COLUMN(RESCALE_GRADIENT)
}
