/* What restricted Boltzmann machines need besides products and samples. */

/* 1 above a half, else 0; x - x is 0, but NaN for a NaN and for an infinity, which must not vanish. An
 * item is an element. */
__kernel void binarize(
  const __global float *x, ulong x_at, __global float *out, ulong out_at, ulong items, int share)
{
  ELEMENTS
  x += x_at;
  out += out_at;
  for (ulong i = first; i < end; i++) out[i] = (x[i] > 0.5f ? 1.0f : 0.0f) + (x[i] - x[i]);
}

/* By how much the energy of a binary example grows if one of its bits is flipped. The bit goes round with
 * the row's place in its epoch, and with the epoch. An item is a row. */
__kernel void pseudo_likelihood(
  const __global float *x, ulong x_at, const __global float *before, ulong before_at,
  const __global float *weights, ulong weights_at, const __global float *bias, ulong bias_at,
  const __global int *stream, ulong stream_at, __global float *out, ulong out_at, uint inputs,
  uint units, ulong items, int share)
{
  const uint epoch = stream[stream_at + 2], place = stream[stream_at + 3];
  EACH_ITEM(row)
  {
    const uint bit = (place + (uint)row + epoch) % inputs;
    const float flip = 1 - 2 * x[x_at + row * inputs + bit];
    const __global float *by = weights + weights_at + (ulong)bit * units;
    const __global float *from = before + before_at + row * units;
    float change = flip * bias[bias_at + bit];
    for (uint unit = 0; unit < units; unit++) {
      const float old = from[unit];
      change += activate_1(old + flip * by[unit], ACTIVATION_SOFTPLUS)
              - activate_1(old, ACTIVATION_SOFTPLUS);
    }
    out[out_at + row] = inputs * activate_1(change, ACTIVATION_SOFTPLUS);
  }
}
