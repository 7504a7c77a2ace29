/* What an LSTM needs beside products: mostly the elementwise part of a step, whose items are the elements
 * of the state [batch,n].
 *
 * Arrays of all steps are gates[batch,steps,4n], with input, forget, candidate and output gates one after
 * the other in each row, and others [batch,steps,n]. If `masked`, a step whose mask is 0 leaves the state
 * as it was.
 */

/* Go over the elements of a work-item by runs in one row: STATEMENT(SUFFIX, T, LOAD, STORE) has the
 * element's index x in the state and i in an array of all steps, and its input gate's index g in `gates`
 * and h in an array [batch,4n]. On devices with vectors the rest of a row uses one too, so that a result
 * does not depend on the start of its work-item. */
#if LANES == 16
#define LOAD_SOME(p) load_some(p, stop - x)
#define STORE_SOME(p, v) store_some(p, v, stop - x)
#define ROW(STATEMENT)                                                                             \
  for (; x + 16 <= stop; x += 16, i += 16, g += 16, h += 16) {                                     \
    STATEMENT(16, float16, LOAD16, STORE16)                                                        \
  }                                                                                                \
  if (x < stop) { STATEMENT(16, float16, LOAD_SOME, STORE_SOME) }
#else
#define STORE1(p, v) *(p) = v
#define ROW(STATEMENT)                                                                             \
  for (; x < stop; x++, i++, g++, h++) { STATEMENT(1, float, *, STORE1) }
#endif
#define EACH_ELEMENT(STATEMENT)                                                                    \
  for (ulong start = first; start < end;) {                                                        \
    const ulong row = start / n, stop = min(end, (row + 1) * n), place = row * steps + step;       \
    const bool still = masked && mask[place] == 0;                                                 \
    ulong x = start, i = place * n + start % n, g = place * 4 * n + start % n;                     \
    ulong h = row * 4 * n + start % n;                                                             \
    ROW(STATEMENT)                                                                                 \
    start = stop;                                                                                  \
  }

#define SIGMOID(SUFFIX, x) 1 / (1 + EXP_##SUFFIX(-(x)))

/* gates become the activated sums of gates and recurrent[batch,4n]; hidden[batch,n] goes from the state
 * before the step to that after it. The first step has a state of zeros. */
__kernel void lstm_step(
  __global float *gates, ulong gates_at, const __global float *recurrent, ulong recurrent_at,
  const __global float *mask, ulong mask_at, __global float *cells, ulong cells_at,
  __global float *before, ulong before_at, __global float *hidden, ulong hidden_at,
  __global float *out, ulong out_at, ulong n, int steps, int step, int masked, ulong items, int share)
{
  ELEMENTS
  gates += gates_at;
  recurrent += recurrent_at;
  mask += mask_at;
  cells += cells_at;
  before += before_at;
  hidden += hidden_at;
  out += out_at;
#define GATE(T, LOAD, at) (LOAD(gates + g + at) + (step ? LOAD(recurrent + h + at) : (T)0))
#define FORWARD(SUFFIX, T, LOAD, STORE)                                                            \
  const T old_state = step ? LOAD(cells + i - n) : (T)0;                                           \
  const T old_hidden = step ? LOAD(hidden + x) : (T)0;                                             \
  const T input = SIGMOID(SUFFIX, GATE(T, LOAD, 0));                                               \
  const T forget = SIGMOID(SUFFIX, GATE(T, LOAD, n));                                              \
  const T candidate = TANH_##SUFFIX(GATE(T, LOAD, 2 * n));                                         \
  const T output = SIGMOID(SUFFIX, GATE(T, LOAD, 3 * n));                                          \
  const T state = still ? old_state : forget * old_state + input * candidate;                      \
  const T now = still ? old_hidden : output * TANH_##SUFFIX(state);                                \
  STORE(gates + g, input);                                                                         \
  STORE(gates + g + n, forget);                                                                    \
  STORE(gates + g + 2 * n, candidate);                                                             \
  STORE(gates + g + 3 * n, output);                                                                \
  STORE(cells + i, state);                                                                         \
  STORE(before + i, old_hidden);                                                                   \
  STORE(hidden + x, now);                                                                          \
  STORE(out + i, now);
  EACH_ELEMENT(FORWARD)
}

/* gates become the gradients by their sums, which by_sums[batch,4n] receives too. The step after gives the
 * gradient by the hidden state, by_hidden + passed: through its gates, and past them where the mask is 0.
 * It also gives by_cell; `passed` and by_cell are then written for the step before. */
__kernel void lstm_step_gradient(
  const __global float *delta, ulong delta_at, __global float *gates, ulong gates_at,
  const __global float *mask, ulong mask_at, const __global float *cells, ulong cells_at,
  const __global float *by_hidden, ulong by_hidden_at, __global float *passed, ulong passed_at,
  __global float *by_cell, ulong by_cell_at, __global float *by_sums, ulong by_sums_at, ulong n,
  int steps, int step, int masked, ulong items, int share)
{
  ELEMENTS
  const bool last = step == steps - 1;
  delta += delta_at;
  gates += gates_at;
  mask += mask_at;
  cells += cells_at;
  by_hidden += by_hidden_at;
  passed += passed_at;
  by_cell += by_cell_at;
  by_sums += by_sums_at;
#define GIVE(STORE, at, value)                                                                     \
  {                                                                                                \
    const value_type found = still ? (value_type)0 : value;                                        \
    STORE(gates + g + at, found);                                                                  \
    STORE(by_sums + h + at, found);                                                                \
  }
#define BACK(SUFFIX, T, LOAD, STORE)                                                               \
  typedef T value_type;                                                                            \
  const T input = LOAD(gates + g), forget = LOAD(gates + g + n);                                   \
  const T candidate = LOAD(gates + g + 2 * n), output = LOAD(gates + g + 3 * n);                   \
  const T old_state = step ? LOAD(cells + i - n) : (T)0;                                           \
  const T state = TANH_##SUFFIX(LOAD(cells + i));                                                  \
  const T given = LOAD(delta + i) + (last ? (T)0 : LOAD(by_hidden + x) + LOAD(passed + x));        \
  const T later = last ? (T)0 : LOAD(by_cell + x);                                                 \
  const T by_state = later + given * output * (1 - state * state);                                 \
  GIVE(STORE, 0, by_state * candidate * input * (1 - input))                                       \
  GIVE(STORE, n, by_state * old_state * forget * (1 - forget))                                     \
  GIVE(STORE, 2 * n, by_state * input * (1 - candidate * candidate))                               \
  GIVE(STORE, 3 * n, given * state * output * (1 - output))                                        \
  STORE(by_cell + x, still ? later : by_state * forget);                                           \
  STORE(passed + x, still ? given : (T)0);
  EACH_ELEMENT(BACK)
}
