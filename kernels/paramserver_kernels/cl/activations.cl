/* Standalone activations and their gradients. An item is one element. */

/* 1 / sqrt(2 pi) */
#define INV_SQRT_2PI 0.398942280f

/* The standard normal CDF, (1 + erf(x / sqrt(2))) / 2, to within 3e-7. The built-in erf is not
 * vectorized, so this uses Eigen's rational approximation (generic_fast_erf). */
#define DEFINE_GELU(SUFFIX, T)                                                                     \
  static inline T normal_cdf_##SUFFIX(T x)                                                         \
  {                                                                                                \
    const T z = x * M_SQRT1_2_F, s = z * z;                                                        \
    const T high = -5.69250639e-5f + s * (-2.10102402e-6f +                                        \
                   s * (2.77068142e-8f - s * 2.72614226e-10f));                                    \
    const T numerator = -1.60960333e-2f + s * (-2.95459980e-3f + s * (-7.34990631e-4f + s * high));\
    const T denominator = -1.42647391e-2f + s * (-7.37332917e-3f + s * (-1.68282697e-3f +          \
                    s * (-2.13374055e-4f - s * 1.45660718e-5f)));                                  \
    return z < -4 ? (T)0 : z > 4 ? (T)1 : 0.5f + 0.5f * z * numerator / denominator;               \
  }                                                                                                \
  static inline T gelu_##SUFFIX(T x) { return x * normal_cdf_##SUFFIX(x); }                        \
  static inline T gelu_backward_##SUFFIX(T grad_output, T x)                                       \
  {                                                                                                \
    return grad_output * (normal_cdf_##SUFFIX(x) +                                                 \
      x * (INV_SQRT_2PI * EXP_##SUFFIX(-0.5f * x * x)));                                           \
  }

DEFINE_GELU(1, float)
#if LANES == 16
DEFINE_GELU(16, float16)
#endif

__kernel void activate(
  const VIEW float *a, VIEW float *out, int activation, ulong items, int per_thread)
{
#define ACTIVATED(SUFFIX, LOAD) activate_##SUFFIX(LOAD(a + i), activation)
  MAP_ELEMENTS(ACTIVATED)
}

/* a is grad_output, b is the activation's output. */
__kernel void activate_gradient(
  const VIEW float *a, const VIEW float *b, VIEW float *out, int activation, ulong items,
  int per_thread)
{
#define BACKWARD(SUFFIX, LOAD) backward_##SUFFIX(LOAD(a + i), LOAD(b + i), activation)
  MAP_ELEMENTS(BACKWARD)
}

__kernel void gelu(const VIEW float *a, VIEW float *out, ulong items, int per_thread)
{
#define GELU(SUFFIX, LOAD) gelu_##SUFFIX(LOAD(a + i))
  MAP_ELEMENTS(GELU)
}

/* a is grad_output, b is the forward input. */
__kernel void gelu_gradient(
  const VIEW float *a, const VIEW float *b, VIEW float *out, ulong items, int per_thread)
{
#define GELU_BACKWARD(SUFFIX, LOAD) gelu_backward_##SUFFIX(LOAD(a + i), LOAD(b + i))
  MAP_ELEMENTS(GELU_BACKWARD)
}
