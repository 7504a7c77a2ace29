/* Kernels specific to restricted Boltzmann machines. */

/* Threshold at 0.5. Adding x - x (normally 0) turns NaN and infinity into NaN, so they stay
 * detectable. An item is one element. */
__kernel void binarize(const VIEW float *x, VIEW float *out, ulong items, int per_thread)
{
  ELEMENT_RANGE
  for (ulong i = first; i < end; i++) out[i] = (x[i] > 0.5f ? 1.0f : 0.0f) + (x[i] - x[i]);
}

/* Estimate the negative log-pseudo-likelihood from the change in free energy when one bit is
 * flipped. The bit rotates with the epoch and the row's position in it. An item is one row. */
GROUP_KERNEL void pseudo_likelihood(
  const VIEW float *x, const VIEW float *preactivation, const VIEW float *weights,
  const VIEW float *bias, const VIEW int *rng_state, VIEW float *out, uint inputs, uint units,
  ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    const uint epoch = rng_state[2], position = rng_state[3];
    const uint bit = (position + (uint)row + epoch) % inputs;
    const float flip = 1 - 2 * x[row * inputs + bit];
    const __global float *weight_row = weights + (ulong)bit * units;
    const __global float *from = preactivation + row * units;
    float change = MEMBER == 0 ? flip * bias[bit] : 0;
    uint unit = MEMBER;
#if LANES == 16
    float16 changes = 0;
    EACH_16(unit, units) {
      const float16 old = LOAD16(from + unit);
      changes += activate_16(old + flip * LOAD16(weight_row + unit), ACTIVATION_SOFTPLUS)
               - activate_16(old, ACTIVATION_SOFTPLUS);
    }
    change += sum_16(changes);
#endif
    for (; unit < units; unit += TEAM) {
      const float old = from[unit];
      change += activate_1(old + flip * weight_row[unit], ACTIVATION_SOFTPLUS)
              - activate_1(old, ACTIVATION_SOFTPLUS);
    }
    change = TEAM_SUM(change);
    if (MEMBER == 0) out[row] = inputs * activate_1(change, ACTIVATION_SOFTPLUS);
  }
}
