/* One time step of a simple RNN or a GRU. An item is one element of the state [batch,n].
 *
 * All arrays belong to this step, except mask[batch,steps]. If `masked`, a step whose mask is 0
 * leaves the state unchanged. `carry` is the part of the previous state's gradient that bypasses the
 * recurrent weights.
 */

#define STEP                                                                                       \
  int n, int steps, int step, int masked, int activation, float slope, int reset_after,            \
    ulong items, int per_thread
#define IS_MASKED (masked && mask[i / n * steps + step] == 0)
/* The element's index in the first part of an array [batch,parts*n]. */
#define IN_PARTS(parts) (i / n * (parts) * n + i % n)

/* Replace `sums`, the input projection, with the new state before masking. */
__kernel void rnn_step(
  VIEW float *sums, VIEW float *product, VIEW float *previous, VIEW float *hidden, VIEW float *mask,
  STEP)
{
  EACH_ITEM(i)
  {
    const float state = activate_1(sums[i] + product[i], activation);
    sums[i] = state;
    hidden[i] = IS_MASKED ? previous[i] : state;
  }
}

/* Replace `sums` with the preactivation's gradient. `back` is the next step's times U^T. */
__kernel void rnn_step_gradient(
  VIEW float *grad_output, VIEW float *back, VIEW float *carry, VIEW float *sums, VIEW float *mask,
  STEP)
{
  EACH_ITEM(i)
  {
    const float grad = grad_output[i] + back[i] + carry[i];
    sums[i] = IS_MASKED ? 0 : backward_1(grad, sums[i], activation);
    carry[i] = IS_MASKED ? grad : 0;
  }
}

/* Replace the first two parts of sums[batch,3n] with the gates z and r, using product[batch,2n].
 * `operand` receives what the candidate's recurrent weights multiply. */
__kernel void gru_gates(
  VIEW float *sums, VIEW float *product, VIEW float *previous, VIEW float *operand,
  VIEW float *mask, STEP)
{
  EACH_ITEM(i)
  {
    const ulong g = IN_PARTS(3), p = IN_PARTS(2);
    const float reset = gate_1(sums[g + n] + product[p + n], slope);
    sums[g] = gate_1(sums[g] + product[p], slope);
    sums[g + n] = reset;
    operand[i] = reset_after ? previous[i] : reset * previous[i];
  }
}

/* Replace the last part of `sums` with the candidate, using product[batch,n], and update the state. */
__kernel void gru_state(
  VIEW float *sums, VIEW float *product, VIEW float *previous, VIEW float *hidden, VIEW float *mask,
  STEP)
{
  EACH_ITEM(i)
  {
    const ulong g = IN_PARTS(3);
    const float update = sums[g], old = previous[i];
    const float recurrent = reset_after ? sums[g + n] * product[i] : product[i];
    const float candidate = activate_1(sums[g + 2 * n] + recurrent, activation);
    sums[g + 2 * n] = candidate;
    hidden[i] = IS_MASKED ? old : update * old + (1 - update) * candidate;
  }
}

/* Replace z and the candidate in `sums` with their preactivations' gradients, and product[batch,n]
 * with its gradient. With reset_after, r is replaced too. */
__kernel void gru_state_gradient(
  VIEW float *grad_output, VIEW float *back, VIEW float *carry, VIEW float *sums,
  VIEW float *product, VIEW float *previous, VIEW float *mask, STEP)
{
  EACH_ITEM(i)
  {
    const ulong g = IN_PARTS(3);
    const float update = sums[g], reset = sums[g + n], candidate = sums[g + 2 * n];
    const float total = grad_output[i] + back[i] + carry[i], grad = IS_MASKED ? 0 : total;
    const float grad_candidate = backward_1(grad * (1 - update), candidate, activation);
    sums[g] = gate_backward_1(grad * (previous[i] - candidate), update, slope);
    sums[g + 2 * n] = grad_candidate;
    if (reset_after) sums[g + n] = gate_backward_1(grad_candidate * product[i], reset, slope);
    product[i] = reset_after ? grad_candidate * reset : grad_candidate;
    carry[i] = IS_MASKED ? total : total * update;
  }
}

/* Finish the step from the gradient of gru_gates' operand; product[batch,2n] receives its gradient. */
__kernel void gru_gates_gradient(
  VIEW float *grad_operand, VIEW float *carry, VIEW float *sums, VIEW float *product,
  VIEW float *previous, VIEW float *mask, STEP)
{
  EACH_ITEM(i)
  {
    const ulong g = IN_PARTS(3), p = IN_PARTS(2);
    const float grad = grad_operand[i], reset = sums[g + n];
    carry[i] += reset_after ? grad : grad * reset;
    if (!reset_after) sums[g + n] = gate_backward_1(grad * previous[i], reset, slope);
    product[p] = sums[g];
    product[p + n] = sums[g + n];
  }
}
