/* Reductions over rows and columns, from one source for CPUs and GPUs. Included in every operation.
 *
 * A team is the set of work-items that share one item, such as a row. Member i takes the elements
 * i, i + TEAM, and so on. The team then combines its members' results in a binary tree in local
 * memory (Harris 2007, "Optimizing parallel reduction in CUDA"), so the order of a sum depends only
 * on its length. On a CPU a team is one work-item, and the macros below leave plain loops.
 *
 * Adjacent work-items access adjacent elements. With TEAM_PER_ROW (engine/operation.py), a
 * work-group is one team. With TEAM_PER_COLUMN, it interleaves the teams of GROUP_ITEMS columns.
 *
 * A reduction contains barriers, so all work-items of a group must reach it. It must not follow a
 * return, or be inside a conditional, a loop over elements, or an operand of &&, || or ?:. The
 * barriers order only local memory, so a member must not access an element that another writes.
 */

#define TEAM (GROUP_SIZE / GROUP_ITEMS)
#define STORE1(p, v) *(p) = v

/* Loop over this member's share of 0 <= i < n. */
#define EACH_SHARE(i, n) for (int i = MEMBER; i < (n); i += TEAM)

/* Set out[i] = EXPRESSION(SUFFIX, LOAD) for each of this work-item's elements, without a team. */
#if GPU
#define MAP_ELEMENTS(EXPRESSION)                                                                   \
  ELEMENT_RANGE                                                                                    \
  for (ulong i = first; i < end; i++) out[i] = EXPRESSION(1, *);
#else
#define MAP_ELEMENTS(EXPRESSION)                                                                   \
  ELEMENT_RANGE                                                                                    \
  ulong i = first;                                                                                 \
  EACH_16(i, end) STORE16(out + i, EXPRESSION(16, LOAD16));                                        \
  for (; i < end; i++) out[i] = EXPRESSION(1, *);
#endif

#if TEAM == 1

#define MEMBER 0
#define TEAM_SUM(x) (x)
#define TEAM_MAX(x) (x)
#define TEAM_MIN_INT(x) (x)
#define TEAM_ANY(x) (x)

/* Run the following block for each row of this team. */
#define EACH_TEAM_ITEM(row) EACH_ITEM(row)

/* Run STATEMENT(T, LOAD, STORE, ROOT) for each `column` of this team, 16 at a time on a CPU. It may
 * access the column only in EACH_COLUMN_SHARE, or if OWNS_COLUMN, which holds for one member. */
#define EACH_TEAM_COLUMN(STATEMENT)                                                                \
  ELEMENT_RANGE                                                                                    \
  ulong column = first;                                                                            \
  EACH_16(column, end) { STATEMENT(float16, LOAD16, STORE16, SQRT_16) }                            \
  for (; column < end; column++) { STATEMENT(float, *, STORE1, sqrt) }
#define EACH_COLUMN_SHARE(row, rows) EACH_SHARE(row, rows)
#define OWNS_COLUMN true

#else

#define MEMBER ((int)(get_local_id(0) / GROUP_ITEMS))

/* Define a function that returns COMBINED over the team's values to every member. */
#define DEFINE_REDUCTION(NAME, T, COMBINED)                                                        \
  INLINE T NAME(T a, __local int *scratch)                                                         \
  {                                                                                                \
    const int own = get_local_id(0);                                                               \
    scratch[own] = as_int(a);                                                                      \
    barrier(CLK_LOCAL_MEM_FENCE);                                                                  \
    for (int stride = GROUP_SIZE / 2; stride >= GROUP_ITEMS; stride /= 2) {                        \
      if (own < stride) {                                                                          \
        const T b = as_##T(scratch[own + stride]);                                                 \
        a = COMBINED;                                                                              \
        scratch[own] = as_int(a);                                                                  \
      }                                                                                            \
      barrier(CLK_LOCAL_MEM_FENCE);                                                                \
    }                                                                                              \
    const T result = as_##T(scratch[own % GROUP_ITEMS]);                                           \
    barrier(CLK_LOCAL_MEM_FENCE); /* The next reduction overwrites the result. */                  \
    return result;                                                                                 \
  }
DEFINE_REDUCTION(team_sum, float, a + b)
DEFINE_REDUCTION(team_max, float, b > a || b != b ? b : a)
DEFINE_REDUCTION(team_min_int, int, min(a, b))

#define TEAM_SUM(x) team_sum(x, scratch)
#define TEAM_MAX(x) team_max(x, scratch)
#define TEAM_MIN_INT(x) team_min_int(x, scratch)
#define TEAM_ANY(x) (TEAM_MIN_INT(!(x)) == 0)

/* There is one work-group per row, so no team is surplus. The exception is the launch without items
 * that warms a kernel up, whose arrays have room for one item if all sizes are 1. */
#define EACH_TEAM_ITEM(row)                                                                        \
  __local int scratch[GROUP_SIZE];                                                                 \
  const ulong row = get_group_id(0);

/* The teams beyond the last column take part in the reductions, but access no global memory. */
#define EACH_TEAM_COLUMN(STATEMENT)                                                                \
  __local int scratch[GROUP_SIZE];                                                                 \
  const ulong column = get_group_id(0) * GROUP_ITEMS + get_local_id(0) % GROUP_ITEMS;              \
  STATEMENT(float, *, STORE1, sqrt)
#define EACH_COLUMN_SHARE(row, rows) EACH_SHARE(row, column < items ? (rows) : 0)
#define OWNS_COLUMN (MEMBER == 0 && column < items)

#endif

/* Set to[c] = EXPRESSION(LOAD) for this member's share of 0 <= c < n. */
#define MAP_ROW(EXPRESSION)                                                                        \
  int c = MEMBER;                                                                                  \
  EACH_16(c, n) STORE16(to + c, EXPRESSION(LOAD16));                                               \
  for (; c < n; c += TEAM) to[c] = EXPRESSION(*);

/* Define a function that sums TERM(LOAD) over this member's share of 0 <= c < n. PARAMETERS is its
 * parameter list, which includes n. */
#define DEFINE_ROW_SUM(NAME, PARAMETERS, TERM)                                                     \
  static inline float NAME PARAMETERS                                                              \
  {                                                                                                \
    float16 sums = 0;                                                                              \
    float sum = 0;                                                                                 \
    int c = MEMBER;                                                                                \
    EACH_16(c, n) sums += TERM(LOAD16);                                                            \
    for (; c < n; c += TEAM) sum += TERM(*);                                                       \
    return sum + sum_16(sums);                                                                     \
  }

/* Declare `sum` as the sum of this team's column of a[rows,items]. */
#define COLUMN_SUM(T, LOAD, a)                                                                     \
  T sum = 0;                                                                                       \
  EACH_COLUMN_SHARE(row, rows) sum += LOAD(a + row * items + column);                              \
  sum = TEAM_SUM(sum);

/* Set this member's share of d to exp(x - row_max), and return its sum. */
static inline float exponentials(
  const __global float *x, float row_max, __global float *d, int n)
{
  float16 sums = 0;
  float total = 0;
  int c = MEMBER;
  EACH_16(c, n)
  {
    const float16 e = EXP_16(LOAD16(x + c) - row_max);
    STORE16(d + c, e);
    sums += e;
  }
  if (!GPU && c < n) store_partial(d + c, EXP_16(load_partial(x + c, n - c) - row_max), n - c);
  for (; c < n; c += TEAM) {
    if (GPU) d[c] = exp(x[c] - row_max);
    total += d[c];
  }
  return total + sum_16(sums);
}
