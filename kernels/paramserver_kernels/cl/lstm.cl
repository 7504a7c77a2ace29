/* The recurrence of an LSTM. For one time step, an item is one element of the state [batch,n].
 *
 * `gates` is [batch,steps,4n], with the input, forget, candidate and output gates concatenated;
 * other per-step arrays are [batch,steps,n]. If `masked`, a step whose mask is 0 leaves the state
 * unchanged.
 */

/* Loop over a work-item's elements, one row segment at a time. STATEMENT(SUFFIX, T, LOAD, STORE)
 * can use the element's index x in the state and i in a per-step array, and its input gate's index
 * g in `gates` and h in an array [batch,4n]. On vector devices the remainder of a row is
 * vectorized too, so results do not depend on where a work-item starts. */
#if LANES == 16
#define LOAD_PARTIAL(p) load_partial(p, stop - x)
#define STORE_PARTIAL(p, v) store_partial(p, v, stop - x)
#define ROW(STATEMENT)                                                                             \
  for (; x + 16 <= stop; x += 16, i += 16, g += 16, h += 16) {                                     \
    STATEMENT(16, float16, LOAD16, STORE16)                                                        \
  }                                                                                                \
  if (x < stop) { STATEMENT(16, float16, LOAD_PARTIAL, STORE_PARTIAL) }
#else
#define ROW(STATEMENT)                                                                             \
  for (; x < stop; x++, i++, g++, h++) { STATEMENT(1, float, *, STORE1) }
#endif
#define EACH_ELEMENT(STATEMENT)                                                                    \
  for (ulong start = first; start < end;) {                                                        \
    const ulong row = start / n, stop = min(end, (row + 1) * n), position = row * steps + step;    \
    const bool is_masked = masked && mask[position] == 0;                                          \
    ulong x = start, i = position * n + start % n, g = position * 4 * n + start % n;               \
    ulong h = row * 4 * n + start % n;                                                             \
    ROW(STATEMENT)                                                                                 \
    start = stop;                                                                                  \
  }

#define GATE(T, LOAD, at) (LOAD(gates + g + at) + (step ? LOAD(recurrent + h + at) : (T)0))
#define FORWARD(SUFFIX, T, LOAD, STORE)                                                            \
  const T old_state = step ? LOAD(cells + i - n) : (T)0;                                           \
  const T old_hidden = step ? LOAD(hidden + x) : (T)0;                                             \
  const T input = gate_##SUFFIX(GATE(T, LOAD, 0), slope);                                          \
  const T forget = gate_##SUFFIX(GATE(T, LOAD, n), slope);                                         \
  const T candidate = activate_##SUFFIX(GATE(T, LOAD, 2 * n), activation);                         \
  const T output = gate_##SUFFIX(GATE(T, LOAD, 3 * n), slope);                                     \
  const T state = is_masked ? old_state : forget * old_state + input * candidate;                  \
  const T new_hidden = is_masked ? old_hidden : output * activate_##SUFFIX(state, activation);     \
  STORE(gates + g, input);                                                                         \
  STORE(gates + g + n, forget);                                                                    \
  STORE(gates + g + 2 * n, candidate);                                                             \
  STORE(gates + g + 3 * n, output);                                                                \
  STORE(cells + i, state);                                                                         \
  STORE(previous + i, old_hidden);                                                                 \
  STORE(hidden + x, new_hidden);                                                                   \
  STORE(out + i, new_hidden);

/* Replace `gates` with the activations of gates + recurrent[batch,4n], and advance hidden[batch,n]
 * by one step. The initial state is zero. */
__kernel void lstm_step(
  VIEW float *gates, const VIEW float *recurrent, const VIEW float *mask, VIEW float *cells,
  VIEW float *previous, VIEW float *hidden, VIEW float *out, ulong n, int steps, int step,
  int masked, int activation, float slope, ulong items, int per_thread)
{
  ELEMENT_RANGE
  EACH_ELEMENT(FORWARD)
}

#define STORE_GRAD(STORE, at, value)                                                               \
  {                                                                                                \
    const value_type result = is_masked ? (value_type)0 : value;                                   \
    STORE(gates + g + at, result);                                                                 \
    STORE(grad_gates + h + at, result);                                                            \
  }
#define BACKWARD(SUFFIX, T, LOAD, STORE)                                                           \
  typedef T value_type;                                                                            \
  const T input = LOAD(gates + g), forget = LOAD(gates + g + n);                                   \
  const T candidate = LOAD(gates + g + 2 * n), output = LOAD(gates + g + 3 * n);                   \
  const T old_state = step ? LOAD(cells + i - n) : (T)0;                                           \
  const T state = activate_##SUFFIX(LOAD(cells + i), activation);                                  \
  const T grad =                                                                                   \
    LOAD(grad_output + i) + (last ? (T)0 : LOAD(grad_hidden + x) + LOAD(grad_skip + x));           \
  const T grad_next = last ? (T)0 : LOAD(grad_cell + x);                                           \
  const T grad_state = grad_next + backward_##SUFFIX(grad * output, state, activation);            \
  STORE_GRAD(STORE, 0, gate_backward_##SUFFIX(grad_state * candidate, input, slope))               \
  STORE_GRAD(STORE, n, gate_backward_##SUFFIX(grad_state * old_state, forget, slope))              \
  STORE_GRAD(STORE, 2 * n, backward_##SUFFIX(grad_state * input, candidate, activation))           \
  STORE_GRAD(STORE, 3 * n, gate_backward_##SUFFIX(grad * state, output, slope))                    \
  STORE(grad_cell + x, is_masked ? grad_next : grad_state * forget);                               \
  STORE(grad_skip + x, is_masked ? grad : (T)0);

/* Replace `gates` with the gradients of their preactivations, also written to
 * grad_gates[batch,4n]. The following step supplies grad_cell and the hidden state's gradient,
 * grad_hidden + grad_skip: through its gates, and around them where it is masked. grad_skip and
 * grad_cell are then updated for the preceding step. */
__kernel void lstm_step_gradient(
  const VIEW float *grad_output, VIEW float *gates, const VIEW float *mask, const VIEW float *cells,
  const VIEW float *grad_hidden, VIEW float *grad_skip, VIEW float *grad_cell,
  VIEW float *grad_gates, ulong n, int steps, int step, int masked, int activation, float slope,
  ulong items, int per_thread)
{
  ELEMENT_RANGE
  const bool last = step == steps - 1;
  EACH_ELEMENT(BACKWARD)
}

/* Whole sequences on CPUs. The rows of a minibatch are independent, so a work-item takes its rows
 * through all steps, and threads never wait for each other. An item is ITEM_ROWS rows. */

#define ITEM_ROWS 8

#ifdef __AVX512F__
#define TILE_ROWS 8
#define TILE_VECTORS 2
#else
#define TILE_ROWS 4
#define TILE_VECTORS 1
#endif
#define EACH_ACCUMULATOR                                                                           \
  _Pragma("unroll") for (int i = 0; i < TILE_ROWS; i++)                                            \
  _Pragma("unroll") for (int j = 0; j < TILE_VECTORS; j++)

/* out[rows,n] = a[rows,k] @ b[k,n], where n is a multiple of 32. Like gemm, this sums sequentially
 * over k. b is not packed, because it stays in the L2 cache from step to step. */
static inline void multiply_rows(
  const __global float *a, const __global float *b, __global float *out, ulong rows, ulong n,
  ulong k)
{
  for (ulong row = 0; row < rows; row += TILE_ROWS) {
    /* Rows past the end repeat the last row. */
    const __global float *from[TILE_ROWS];
#pragma unroll
    for (int i = 0; i < TILE_ROWS; i++) from[i] = a + (row + i < rows ? row + i : rows - 1) * k;
    for (ulong column = 0; column < n; column += 16 * TILE_VECTORS) {
      float16 sums[TILE_ROWS][TILE_VECTORS];
      EACH_ACCUMULATOR sums[i][j] = 0;
      for (ulong x = 0; x < k; x++) {
        EACH_ACCUMULATOR sums[i][j] += from[i][x] * LOAD16(b + x * n + column + 16 * j);
      }
      EACH_ACCUMULATOR if (row + i < rows) STORE16(out + (row + i) * n + column + 16 * j, sums[i][j]);
    }
  }
}

/* This work-item's `rows` rows from `first_row`, and their elements [first, end) of the state. */
#define ROW_RANGE                                                                                  \
  const ulong first_row = get_global_id(0) * per_thread * ITEM_ROWS;                               \
  if (!items || first_row >= batch) return;                                                        \
  const ulong rows = min((ulong)per_thread * ITEM_ROWS, batch - first_row);                        \
  const ulong first = first_row * n, end = first + rows * n;

/* All steps of lstm_step, each after recurrent = hidden @ weights[n,4n]. */
__kernel void lstm_sequence(
  const VIEW float *weights, VIEW float *gates, VIEW float *recurrent, const VIEW float *mask,
  VIEW float *cells, VIEW float *previous, VIEW float *hidden, VIEW float *out, ulong n, int batch,
  int steps, int masked, int activation, float slope, ulong items, int per_thread)
{
  ROW_RANGE
  for (int step = 0; step < steps; step++) {
    if (step) multiply_rows(hidden + first, weights, recurrent + 4 * first, rows, 4 * n, n);
    EACH_ELEMENT(FORWARD)
  }
}

/* All steps of lstm_step_gradient, each followed by grad_hidden = grad_gates @ transposed[4n,n]. */
__kernel void lstm_sequence_gradient(
  const VIEW float *transposed, const VIEW float *grad_output, VIEW float *gates,
  const VIEW float *mask, const VIEW float *cells, VIEW float *grad_hidden, VIEW float *grad_skip,
  VIEW float *grad_cell, VIEW float *grad_gates, ulong n, int batch, int steps, int masked,
  int activation, float slope, ulong items, int per_thread)
{
  ROW_RANGE
  for (int step = steps - 1; step >= 0; step--) {
    const bool last = step == steps - 1;
    EACH_ELEMENT(BACKWARD)
    if (step) multiply_rows(grad_gates + 4 * first, transposed, grad_hidden + first, rows, n, 4 * n);
  }
}
