/* Activations whose derivative needs their input. The codes are those of ops/nonlinearities.py. */

#define SILU 0
#define SELU 1
#define SOFTSIGN 2
#define MISH 3
#define EXPONENTIAL 4
#define HARD_SIGMOID 5
#define HARD_SWISH 6
#define GELU_TANH 7
#define RELU 8
#define ELU 9

#define SELU_SCALE 1.0507009873554805f
#define SELU_ALPHA 1.6732632423543772f
#define SQRT_2_OVER_PI 0.7978845608028654f
#define GELU_CUBIC 0.044715f

#define LOGISTIC(SUFFIX, x) (1 / (1 + EXP_##SUFFIX(-(x))))
#define SOFTPLUS(SUFFIX, T, x) activate_##SUFFIX(x, ACTIVATION_SOFTPLUS)

/* Comparisons are written so that NaN propagates, for the finiteness check. */
#define DEFINE_NONLINEARITIES(SUFFIX, T)                                                           \
  static inline T unit_##SUFFIX(T x) { return x < 0 ? (T)0 : x > 1 ? (T)1 : x; }                   \
  static inline T value_##SUFFIX(T x, int code, float alpha, float limit)                          \
  {                                                                                                \
    if (code == RELU) return x < 0 ? alpha * x : x > limit ? (T)limit : x;                         \
    if (code == SILU) return x * LOGISTIC(SUFFIX, x);                                              \
    if (code == HARD_SIGMOID) return unit_##SUFFIX(alpha * x + 0.5f);                              \
    if (code == HARD_SWISH) return x * unit_##SUFFIX(x / 6 + 0.5f);                                \
    if (code == SOFTSIGN) return x / (1 + (x < 0 ? -x : x));                                       \
    if (code == EXPONENTIAL) return EXP_##SUFFIX(x);                                               \
    if (code == MISH) return x * TANH_##SUFFIX(SOFTPLUS(SUFFIX, T, x));                            \
    if (code == GELU_TANH)                                                                         \
      return x * LOGISTIC(SUFFIX, 2 * SQRT_2_OVER_PI * x * (1 + GELU_CUBIC * x * x));              \
    const T y = x < 0 ? (code == SELU ? SELU_ALPHA : alpha) * EXPM1_##SUFFIX(x) : x;               \
    return code == SELU ? SELU_SCALE * y : y;                                                      \
  }                                                                                                \
  static inline T slope_##SUFFIX(T x, int code, float alpha, float limit)                          \
  {                                                                                                \
    if (code == RELU) return x <= 0 ? (T)alpha : x >= limit ? (T)0 : (T)1;                         \
    if (code == HARD_SIGMOID) return alpha * x <= -0.5f || alpha * x >= 0.5f ? (T)0 : (T)alpha;    \
    if (code == HARD_SWISH) return x <= -3 ? (T)0 : x >= 3 ? (T)1 : x / 3 + 0.5f;                  \
    if (code == SOFTSIGN) return 1 / ((1 + (x < 0 ? -x : x)) * (1 + (x < 0 ? -x : x)));            \
    if (code == EXPONENTIAL) return EXP_##SUFFIX(x);                                               \
    if (code == SELU || code == ELU)                                                               \
      return (code == SELU ? SELU_SCALE : 1.0f) *                                                  \
             (x <= 0 ? (code == SELU ? SELU_ALPHA : alpha) * EXP_##SUFFIX(x) : (T)1);              \
    const T argument = code == GELU_TANH ? 2 * SQRT_2_OVER_PI * x * (1 + GELU_CUBIC * x * x) : x;  \
    const T s = LOGISTIC(SUFFIX, argument);                                                        \
    if (code == SILU) return s + x * s * (1 - s);                                                  \
    if (code == GELU_TANH)                                                                         \
      return s + x * s * (1 - s) * (2 * SQRT_2_OVER_PI) * (1 + 3 * GELU_CUBIC * x * x);            \
    const T t = TANH_##SUFFIX(SOFTPLUS(SUFFIX, T, x));                                             \
    return t + x * s * (1 - t * t);                                                                \
  }

DEFINE_NONLINEARITIES(1, float)
#if LANES == 16
DEFINE_NONLINEARITIES(16, float16)
#endif

/* An item is one element. */
__kernel void nonlinearity(
  const VIEW float *x, VIEW float *out, int code, float alpha, float limit, ulong items,
  int per_thread)
{
#define VALUE(SUFFIX, LOAD) value_##SUFFIX(LOAD(x + i), code, alpha, limit)
  MAP_ELEMENTS(VALUE)
}

__kernel void nonlinearity_gradient(
  const VIEW float *grad_output, const VIEW float *x, VIEW float *out, int code, float alpha,
  float limit, ulong items, int per_thread)
{
#define GRADIENT(SUFFIX, LOAD) LOAD(grad_output + i) * slope_##SUFFIX(LOAD(x + i), code, alpha, limit)
  MAP_ELEMENTS(GRADIENT)
}

/* An item is one row of n elements; y is the softmax's output. */
GROUP_KERNEL void softmax_gradient(
  const VIEW float *grad_output, const VIEW float *y, VIEW float *out, int n, ulong items,
  int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    const __global float *grad = grad_output + row * n, *p = y + row * n;
    float mean = 0;
    EACH_SHARE(i, n) mean += grad[i] * p[i];
    mean = TEAM_SUM(mean);
    EACH_SHARE(i, n) out[row * n + i] = p[i] * (grad[i] - mean);
  }
}

/* An item is one row of n elements. */
GROUP_KERNEL void any_differs(
  const VIEW float *x, VIEW float *out, int n, float value, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    bool differs = false;
    EACH_SHARE(i, n) differs |= x[row * n + i] != value;
    differs = TEAM_ANY(differs);
    if (MEMBER == 0) out[row] = differs;
  }
}
