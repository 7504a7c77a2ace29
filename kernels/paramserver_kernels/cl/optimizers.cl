/* An optimizer step fused into one pass. OPTIMIZER, STATES and L1 are defined by the host.
 *
 * FP contraction is off, so every operation rounds as in IEEE 754 and the result is bit-identical
 * to the NumPy reference, which performs the same operations in the same order.
 */

#pragma OPENCL FP_CONTRACT OFF

#define DEFINE_OPTIMIZER(SUFFIX, T)                                                                \
  static inline T optimizer_##SUFFIX(                                                              \
    T weight, T gradient, T *first, T *second, float scale, float rate, float decay_factor,        \
    float beta1, float beta2, float one_minus_beta1, float one_minus_beta2, float correction,      \
    float epsilon, float decay, float l1)                                                          \
  {                                                                                                \
    T g = gradient * scale;                                                                        \
    if (OPTIMIZER == OPTIMIZER_ADAMW)                                                              \
      weight = weight * decay_factor;                                                              \
    else if (decay != 0)                                                                           \
      g = g + weight * decay;                                                                      \
    if (L1) g = g + (weight > 0 ? (T)(l1) : weight < 0 ? (T)(-l1) : (T)(0));                       \
    if (OPTIMIZER == OPTIMIZER_SGD) return weight - g * rate;                                      \
    if (OPTIMIZER == OPTIMIZER_MOMENTUM || OPTIMIZER == OPTIMIZER_NESTEROV) {                      \
      *first = *first * beta1 + g;                                                                 \
      if (OPTIMIZER == OPTIMIZER_MOMENTUM) return weight - *first * rate;                          \
      return weight - (*first * beta1 + g) * rate;                                                 \
    }                                                                                              \
    if (OPTIMIZER == OPTIMIZER_ADAGRAD || OPTIMIZER == OPTIMIZER_RMSPROP) {                        \
      *first = OPTIMIZER == OPTIMIZER_ADAGRAD ? *first + g * g : *first * beta1 +                  \
        (g * g) * one_minus_beta1;                                                                 \
      return weight - (g * rate) / (SQRT_##SUFFIX(*first) + epsilon);                              \
    }                                                                                              \
    *first = *first * beta1 + g * one_minus_beta1;                                                 \
    *second = *second * beta2 + (g * g) * one_minus_beta2;                                         \
    return weight - (*first * rate) / (SQRT_##SUFFIX(*second) * correction + epsilon);             \
  }

DEFINE_OPTIMIZER(1, float)
DEFINE_OPTIMIZER(16, float16)

/* The bit pattern of |x|, which sorts like |x|, with infinity and NaN last. */
#define MAGNITUDE_1(x) (as_uint(x) & 0x7fffffff)
#define MAGNITUDE_16(x) (as_uint16(x) & 0x7fffffff)
#define LARGER(a, b) ((a) > (b) ? (a) : (b))

/* As `flush_tiny` in engine/magnitude.py: the result is +0, and NaN is kept. */
#define FLUSH_1(x, threshold) (MAGNITUDE_1(x) < as_uint(threshold) ? 0.0f : (x))
#define FLUSH_16(x, threshold) (MAGNITUDE_16(x) < as_uint(threshold) ? (float16)0 : (x))

/* Clang prints a warning for a kernel's argument that is a vector wider than the CPU's. */
typedef struct { ulong8 values; } Scalars;
typedef struct { float16 values; } Constants;

/* A work-item updates `per_thread` elements. Unused state arguments are never accessed. If
 * `max_magnitudes` is not NULL, each work-item writes the bits of the largest |x| it stored there.
 * If `addend` is not NULL, it is added to the gradient. If `old_one` and `old_two` are not NULL,
 * the state is read from them. If `gate` is not NULL, nothing is updated unless its first 16
 * elements are at most the last one. These four have no offset. */
__kernel
#if LANES == 16
__attribute__((reqd_work_group_size(1, 1, 1)))
#endif
void apply_optimizer(
  const __global float *weights, __global float *out, const __global float *gradient,
  __global float *state_one, __global float *state_two, __global uint *max_magnitudes,
  const __global float *addend, const __global float *old_one, const __global float *old_two,
  const __global float *gate, Scalars wrapped_scalars, Constants wrapped_constants)
{
  const ulong8 scalars = wrapped_scalars.values;
  const float16 constants = wrapped_constants.values;
  if (gate) {
    /* Not vload16 and all: see APPLY_16 in common.cl for built-ins that take wide vectors. */
    const int16 is_open = LOAD16(gate) <= gate[16];
    const int4 folded = is_open.s0123 & is_open.s4567 & is_open.s89ab & is_open.scdef;
    if (!(folded.x & folded.y & folded.z & folded.w)) return;
  }
  /* In the order of opencl/optimizer.py and of `Coefficients` in engine/optimizer.py. */
  weights += scalars.s0;
  out += scalars.s1;
  gradient += scalars.s2;
  state_one += scalars.s3;
  state_two += scalars.s4;
  if (!old_one) old_one = state_one;
  if (!old_two) old_two = state_two;
  const ulong size = scalars.s6;
  const ulong per_thread = scalars.s7;
  const float scale = constants.s0, rate = constants.s1, decay_factor = constants.s2;
  const float beta1 = constants.s3, beta2 = constants.s4;
  const float one_minus_beta1 = constants.s5, one_minus_beta2 = constants.s6;
  const float correction = constants.s7, epsilon = constants.s8, decay = constants.s9;
  const float l1 = constants.sa, flush_first = constants.sb, flush_second = constants.sc;
  const ulong start = get_global_id(0) * per_thread;
  if (start >= size) return;
  const ulong end = min(start + per_thread, size);
  ulong x = start;
  uint16 max_lanes = 0;
  for (; x + 16 <= end; x += 16) {
    float16 first = 0, second = 0;
    if (STATES > 0) first = LOAD16(old_one + x);
    if (STATES > 1) second = LOAD16(old_two + x);
    float16 sum = LOAD16(gradient + x);
    if (addend) sum += LOAD16(addend + x);
    const float16 result = optimizer_16(
      LOAD16(weights + x), sum, &first, &second, scale, rate, decay_factor,
      beta1, beta2, one_minus_beta1, one_minus_beta2, correction, epsilon, decay, l1);
    STORE16(out + x, result);
    max_lanes = LARGER(max_lanes, MAGNITUDE_16(result));
    if (STATES > 0) {
      first = FLUSH_16(first, flush_first);
      STORE16(state_one + x, first);
      max_lanes = LARGER(max_lanes, MAGNITUDE_16(first));
    }
    if (STATES > 1) {
      second = FLUSH_16(second, flush_second);
      STORE16(state_two + x, second);
      max_lanes = LARGER(max_lanes, MAGNITUDE_16(second));
    }
  }
  uint max_bits = 0;
  for (int lane = 0; lane < 16; lane++) max_bits = LARGER(max_bits, ((uint *)&max_lanes)[lane]);
  for (; x < end; x++) {
    float first = 0, second = 0;
    if (STATES > 0) first = old_one[x];
    if (STATES > 1) second = old_two[x];
    const float sum = addend ? gradient[x] + addend[x] : gradient[x];
    const float result = optimizer_1(
      weights[x], sum, &first, &second, scale, rate, decay_factor, beta1, beta2,
      one_minus_beta1, one_minus_beta2, correction, epsilon, decay, l1);
    out[x] = result;
    max_bits = LARGER(max_bits, MAGNITUDE_1(result));
    if (STATES > 0) {
      first = FLUSH_1(first, flush_first);
      state_one[x] = first;
      max_bits = LARGER(max_bits, MAGNITUDE_1(first));
    }
    if (STATES > 1) {
      second = FLUSH_1(second, flush_second);
      state_two[x] = second;
      max_bits = LARGER(max_bits, MAGNITUDE_1(second));
    }
  }
  if (max_magnitudes) max_magnitudes[scalars.s5 + get_global_id(0)] = max_bits;
}
