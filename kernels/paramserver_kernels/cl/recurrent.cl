/* One time step of a simple RNN or a GRU. An item is one element of the state [batch,n].
 *
 * All arrays belong to this step, except mask[batch,steps]. If `masked`, a step whose mask is 0
 * leaves the state unchanged. `carry` is the part of the previous state's gradient that bypasses the
 * recurrent weights.
 */

#define ARRAY(name) __global float *name, ulong name##_off
#define STEP                                                                                       \
  ARRAY(mask), int n, int steps, int step, int masked, int activation, float slope, int reset_after, \
    ulong items, int per_thread
#define AT(name, index) name[name##_off + (index)]
#define IS_MASKED (masked && AT(mask, i / n * steps + step) == 0)
/* The element's index in the first part of an array [batch,parts*n]. */
#define IN_PARTS(parts) (i / n * (parts) * n + i % n)

/* Replace `sums`, the input projection, with the new state before masking. */
__kernel void rnn_step(ARRAY(sums), ARRAY(product), ARRAY(previous), ARRAY(hidden), STEP)
{
  EACH_ITEM(i)
  {
    const float state = activate_1(AT(sums, i) + AT(product, i), activation);
    AT(sums, i) = state;
    AT(hidden, i) = IS_MASKED ? AT(previous, i) : state;
  }
}

/* Replace `sums` with the preactivation's gradient. `back` is the next step's times U^T. */
__kernel void rnn_step_gradient(ARRAY(grad_output), ARRAY(back), ARRAY(carry), ARRAY(sums), STEP)
{
  EACH_ITEM(i)
  {
    const float grad = AT(grad_output, i) + AT(back, i) + AT(carry, i);
    AT(sums, i) = IS_MASKED ? 0 : backward_1(grad, AT(sums, i), activation);
    AT(carry, i) = IS_MASKED ? grad : 0;
  }
}

/* Replace the first two parts of sums[batch,3n] with the gates z and r, using product[batch,2n].
 * `operand` receives what the candidate's recurrent weights multiply. */
__kernel void gru_gates(ARRAY(sums), ARRAY(product), ARRAY(previous), ARRAY(operand), STEP)
{
  EACH_ITEM(i)
  {
    const ulong g = IN_PARTS(3), p = IN_PARTS(2);
    const float reset = gate_1(AT(sums, g + n) + AT(product, p + n), slope);
    AT(sums, g) = gate_1(AT(sums, g) + AT(product, p), slope);
    AT(sums, g + n) = reset;
    AT(operand, i) = reset_after ? AT(previous, i) : reset * AT(previous, i);
  }
}

/* Replace the last part of `sums` with the candidate, using product[batch,n], and update the state. */
__kernel void gru_state(ARRAY(sums), ARRAY(product), ARRAY(previous), ARRAY(hidden), STEP)
{
  EACH_ITEM(i)
  {
    const ulong g = IN_PARTS(3);
    const float update = AT(sums, g), old = AT(previous, i);
    const float recurrent = reset_after ? AT(sums, g + n) * AT(product, i) : AT(product, i);
    const float candidate = activate_1(AT(sums, g + 2 * n) + recurrent, activation);
    AT(sums, g + 2 * n) = candidate;
    AT(hidden, i) = IS_MASKED ? old : update * old + (1 - update) * candidate;
  }
}

/* Replace z and the candidate in `sums` with their preactivations' gradients, and product[batch,n]
 * with its gradient. With reset_after, r is replaced too. */
__kernel void gru_state_gradient(
  ARRAY(grad_output), ARRAY(back), ARRAY(carry), ARRAY(sums), ARRAY(product), ARRAY(previous), STEP)
{
  EACH_ITEM(i)
  {
    const ulong g = IN_PARTS(3);
    const float update = AT(sums, g), reset = AT(sums, g + n), candidate = AT(sums, g + 2 * n);
    const float total = AT(grad_output, i) + AT(back, i) + AT(carry, i), grad = IS_MASKED ? 0 : total;
    const float grad_candidate = backward_1(grad * (1 - update), candidate, activation);
    AT(sums, g) = gate_backward_1(grad * (AT(previous, i) - candidate), update, slope);
    AT(sums, g + 2 * n) = grad_candidate;
    if (reset_after) AT(sums, g + n) = gate_backward_1(grad_candidate * AT(product, i), reset, slope);
    AT(product, i) = reset_after ? grad_candidate * reset : grad_candidate;
    AT(carry, i) = IS_MASKED ? total : total * update;
  }
}

/* Finish the step from the gradient of gru_gates' operand; product[batch,2n] receives its gradient. */
__kernel void gru_gates_gradient(
  ARRAY(grad_operand), ARRAY(carry), ARRAY(sums), ARRAY(product), ARRAY(previous), STEP)
{
  EACH_ITEM(i)
  {
    const ulong g = IN_PARTS(3), p = IN_PARTS(2);
    const float grad = AT(grad_operand, i), reset = AT(sums, g + n);
    AT(carry, i) += reset_after ? grad : grad * reset;
    if (!reset_after) AT(sums, g + n) = gate_backward_1(grad * AT(previous, i), reset, slope);
    AT(product, p) = AT(sums, g);
    AT(product, p + n) = AT(sums, g + n);
  }
}
