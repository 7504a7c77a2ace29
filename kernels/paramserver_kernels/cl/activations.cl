/* Activations as separate operations; an item is an element. */

/* 1 / sqrt(2 pi) */
#define DENSITY 0.398942280f

/* The normal distribution's mass below x, (1 + erf(x / sqrt(2))) / 2, within 3e-7. The built-in erf has
 * no vector form; this rational function is Eigen's (generic_fast_erf). */
#define DEFINE_GELU(SUFFIX, T)                                                                     \
  static inline T mass_##SUFFIX(T x)                                                               \
  {                                                                                                \
    const T z = x * M_SQRT1_2_F, s = z * z;                                                        \
    const T high = -5.69250639e-5f + s * (-2.10102402e-6f +                                        \
                   s * (2.77068142e-8f - s * 2.72614226e-10f));                                    \
    const T above = -1.60960333e-2f + s * (-2.95459980e-3f + s * (-7.34990631e-4f + s * high));    \
    const T below = -1.42647391e-2f + s * (-7.37332917e-3f + s * (-1.68282697e-3f +                \
                    s * (-2.13374055e-4f - s * 1.45660718e-5f)));                                  \
    return z < -4 ? (T)0 : z > 4 ? (T)1 : 0.5f + 0.5f * z * above / below;                         \
  }                                                                                                \
  static inline T gelu_##SUFFIX(T x) { return x * mass_##SUFFIX(x); }                              \
  static inline T derive_gelu_##SUFFIX(T delta, T x)                                               \
  {                                                                                                \
    return delta * (mass_##SUFFIX(x) + x * (DENSITY * EXP_##SUFFIX(-0.5f * x * x)));               \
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
  __kernel void NAME(const __global float *a, ulong a_at, __global float *out, ulong out_at,       \
                     __VA_ARGS__ ulong items, int share)
#define BINARY(NAME, ...)                                                                          \
  __kernel void NAME(const __global float *a, ulong a_at, const __global float *b, ulong b_at,     \
                     __global float *out, ulong out_at, __VA_ARGS__ ulong items, int share)

UNARY(activate, int activation, )
{
  ELEMENTS
  ulong x = first;
  a += a_at;
  out += out_at;
#define ACTIVATED(SUFFIX, LOAD) activate_##SUFFIX(LOAD(a + x), activation)
  EACH_ELEMENT(ACTIVATED)
}

/* a is delta, b the activation's output. */
BINARY(activate_gradient, int activation, )
{
  ELEMENTS
  ulong x = first;
  a += a_at;
  b += b_at;
  out += out_at;
#define DERIVED(SUFFIX, LOAD) derive_##SUFFIX(LOAD(a + x), LOAD(b + x), activation)
  EACH_ELEMENT(DERIVED)
}

UNARY(gelu, )
{
  ELEMENTS
  ulong x = first;
  a += a_at;
  out += out_at;
#define GELU(SUFFIX, LOAD) gelu_##SUFFIX(LOAD(a + x))
  EACH_ELEMENT(GELU)
}

/* a is delta, b the input. */
BINARY(gelu_gradient, )
{
  ELEMENTS
  ulong x = first;
  a += a_at;
  b += b_at;
  out += out_at;
#define DERIVED_GELU(SUFFIX, LOAD) derive_gelu_##SUFFIX(LOAD(a + x), LOAD(b + x))
  EACH_ELEMENT(DERIVED_GELU)
}
