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
#define EACH_ELEMENT(EXPRESSION)                                                                   \
  EACH_16(x, end) STORE16(out + x, EXPRESSION(16, LOAD16));                                        \
  for (; x < end; x++) out[x] = EXPRESSION(1, *);
#else
#define EACH_ELEMENT(EXPRESSION)                                                                   \
  for (; x < end; x++) out[x] = EXPRESSION(1, *);
#endif

#define UNARY(NAME, ...)                                                                           \
  __kernel void NAME(const __global float *a, ulong a_off, __global float *out, ulong out_off,     \
                     __VA_ARGS__ ulong items, int per_thread)
#define BINARY(NAME, ...)                                                                          \
  __kernel void NAME(const __global float *a, ulong a_off, const __global float *b, ulong b_off,   \
                     __global float *out, ulong out_off, __VA_ARGS__ ulong items, int per_thread)

UNARY(activate, int activation, )
{
  ELEMENT_RANGE
  ulong x = first;
  a += a_off;
  out += out_off;
#define ACTIVATED(SUFFIX, LOAD) activate_##SUFFIX(LOAD(a + x), activation)
  EACH_ELEMENT(ACTIVATED)
}

/* a is grad_output, b is the activation's output. */
BINARY(activate_gradient, int activation, )
{
  ELEMENT_RANGE
  ulong x = first;
  a += a_off;
  b += b_off;
  out += out_off;
#define BACKWARD(SUFFIX, LOAD) backward_##SUFFIX(LOAD(a + x), LOAD(b + x), activation)
  EACH_ELEMENT(BACKWARD)
}

UNARY(gelu, )
{
  ELEMENT_RANGE
  ulong x = first;
  a += a_off;
  out += out_off;
#define GELU(SUFFIX, LOAD) gelu_##SUFFIX(LOAD(a + x))
  EACH_ELEMENT(GELU)
}

/* a is grad_output, b is the forward input. */
BINARY(gelu_gradient, )
{
  ELEMENT_RANGE
  ulong x = first;
  a += a_off;
  b += b_off;
  out += out_off;
#define GELU_BACKWARD(SUFFIX, LOAD) gelu_backward_##SUFFIX(LOAD(a + x), LOAD(b + x))
  EACH_ELEMENT(GELU_BACKWARD)
}
