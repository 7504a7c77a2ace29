/* One optimizer, fused into one pass; OPTIMIZER, STATES and L1 come from the build.
 *
 * Contraction is off, so that every operation rounds as IEEE 754 says, and the numpy reference, with
 * the same operations in the same order, is equal bit for bit.
 */

#pragma OPENCL FP_CONTRACT OFF

#define DEFINE_OPTIMIZER(SUFFIX, T)                                                                \
  static inline T optimizer_##SUFFIX(                                                              \
    T weight, T gradient, T *first, T *second, float scale, float rate, float keep, float one,     \
    float two, float rest_one, float rest_two, float correction, float epsilon, float decay,       \
    float l1)                                                                                      \
  {                                                                                                \
    T g = gradient * scale;                                                                        \
    if (OPTIMIZER == OPTIMIZER_ADAMW)                                                              \
      weight = weight * keep;                                                                      \
    else if (decay != 0)                                                                           \
      g = g + weight * decay;                                                                      \
    if (L1) g = g + (weight > 0 ? (T)(l1) : weight < 0 ? (T)(-l1) : (T)(0));                       \
    if (OPTIMIZER == OPTIMIZER_SGD) return weight - g * rate;                                      \
    if (OPTIMIZER == OPTIMIZER_MOMENTUM || OPTIMIZER == OPTIMIZER_NESTEROV) {                      \
      *first = *first * one + g;                                                                   \
      if (OPTIMIZER == OPTIMIZER_MOMENTUM) return weight - *first * rate;                          \
      return weight - (*first * one + g) * rate;                                                   \
    }                                                                                              \
    if (OPTIMIZER == OPTIMIZER_ADAGRAD || OPTIMIZER == OPTIMIZER_RMSPROP) {                        \
      *first = OPTIMIZER == OPTIMIZER_ADAGRAD ? *first + g * g : *first * one + (g * g) * rest_one;\
      return weight - (g * rate) / (SQRT_##SUFFIX(*first) + epsilon);                              \
    }                                                                                              \
    *first = *first * one + g * rest_one;                                                          \
    *second = *second * two + (g * g) * rest_two;                                                  \
    return weight - (*first * rate) / (SQRT_##SUFFIX(*second) * correction + epsilon);             \
  }

DEFINE_OPTIMIZER(1, float)
DEFINE_OPTIMIZER(16, float16)

/* The bits of |x|. They grow with it; infinity and NaN have the largest. */
#define MAGNITUDE_1(x) (as_uint(x) & 0x7fffffff)
#define MAGNITUDE_16(x) (as_uint16(x) & 0x7fffffff)
#define LARGER(a, b) ((a) > (b) ? (a) : (b))

/* One work-item takes `share` elements. State that the optimizer lacks is never touched. If `largest` is
 * not NULL, each work-item leaves there the bits of the largest |x| that it wrote. */
__kernel
#if LANES == 16
__attribute__((reqd_work_group_size(1, 1, 1)))
#endif
void apply_optimizer(
  const __global float *weights, __global float *out, const __global float *gradient,
  __global float *state_one, __global float *state_two, __global uint *largest, ulong8 numbers,
  float16 constants)
{
  /* In the order of `paramserver_kernels.opencl.optimizer` and of `paramserver_kernels.engine.optimizer.Coefficients`. */
  weights += numbers.s0;
  out += numbers.s1;
  gradient += numbers.s2;
  state_one += numbers.s3;
  state_two += numbers.s4;
  const ulong size = numbers.s6;
  const ulong share = numbers.s7;
  const float scale = constants.s0, rate = constants.s1, keep = constants.s2;
  const float one = constants.s3, two = constants.s4;
  const float rest_one = constants.s5, rest_two = constants.s6;
  const float correction = constants.s7, epsilon = constants.s8, decay = constants.s9;
  const float l1 = constants.sa;
  const ulong start = get_global_id(0) * share;
  const ulong end = min(start + share, size);
  ulong x = start;
  uint16 seen = 0;
  for (; x + 16 <= end; x += 16) {
    float16 first = 0, second = 0;
    if (STATES > 0) first = LOAD16(state_one + x);
    if (STATES > 1) second = LOAD16(state_two + x);
    const float16 result = optimizer_16(
      LOAD16(weights + x), LOAD16(gradient + x), &first, &second, scale, rate, keep, one, two,
      rest_one, rest_two, correction, epsilon, decay, l1);
    STORE16(out + x, result);
    seen = LARGER(seen, MAGNITUDE_16(result));
    if (STATES > 0) {
      STORE16(state_one + x, first);
      seen = LARGER(seen, MAGNITUDE_16(first));
    }
    if (STATES > 1) {
      STORE16(state_two + x, second);
      seen = LARGER(seen, MAGNITUDE_16(second));
    }
  }
  uint most = 0;
  for (int lane = 0; lane < 16; lane++) most = LARGER(most, ((uint *)&seen)[lane]);
  for (; x < end; x++) {
    float first = 0, second = 0;
    if (STATES > 0) first = state_one[x];
    if (STATES > 1) second = state_two[x];
    const float result = optimizer_1(
      weights[x], gradient[x], &first, &second, scale, rate, keep, one, two, rest_one, rest_two,
      correction, epsilon, decay, l1);
    out[x] = result;
    most = LARGER(most, MAGNITUDE_1(result));
    if (STATES > 0) {
      state_one[x] = first;
      most = LARGER(most, MAGNITUDE_1(first));
    }
    if (STATES > 1) {
      state_two[x] = second;
      most = LARGER(most, MAGNITUDE_1(second));
    }
  }
  if (largest) largest[numbers.s5 + get_global_id(0)] = most;
}
