/* Shared by every program. LANES (16 on CPU devices, 1 elsewhere) comes from the build options.
 *
 * Vectors are dereferenced through pointers of 4-byte alignment instead of vload16 and vstore16,
 * and products are written a * b + c instead of fma(): on PoCL 3.0 (LLVM 14) those built-ins are
 * calls that spill registers, while these become single AVX-512 instructions.
 */

typedef float16 loose16 __attribute__((aligned(4)));
typedef float8 loose8 __attribute__((aligned(4)));
typedef float4 loose4 __attribute__((aligned(4)));
typedef int16 loose_int16 __attribute__((aligned(4)));

#define LOAD16(p) (*(const __global loose16 *)(p))
#define LOAD8(p) (*(const __global loose8 *)(p))
#define STORE16(p, v) (*(__global loose16 *)(p) = (v))
#define STORE8(p, v) (*(__global loose8 *)(p) = (v))

/* An operation's work-item takes `share` of its items (paramserver_kernels/engine/operation.py). */
#define EACH_ITEM(item)                                                                            \
  for (ulong item = get_global_id(0) * (ulong)share, item##_end = min(item + share, items);        \
       item < item##_end; item++)

/* The same if items are elements: `first` is a multiple of LANES, so that few are left over. */
#define ELEMENTS                                                                                   \
  const ulong whole = ((ulong)share + LANES - 1) / LANES * LANES;                                  \
  const ulong first = get_global_id(0) * whole, end = min(first + whole, items);

/* Go from x to end by 16 if the device has vectors; the caller takes the rest one by one. */
#define EACH_16(x, end) for (; LANES == 16 && x + 16 <= end; x += 16)

/* Load a vector of `count` lanes, 1 to 16; the others are 0. Built-ins are many times faster on vectors
 * than on single numbers, so this pays even for a few. */
static inline float16 load_some(const __global float *p, int count)
{
  if (count >= 16) return LOAD16(p);
  float16 found = 0;
  for (int lane = 0; lane < count; lane++) ((float *)&found)[lane] = p[lane];
  return found;
}

static inline void store_some(__global float *p, float16 v, int count)
{
  if (count >= 16) {
    STORE16(p, v);
    return;
  }
  for (int lane = 0; lane < count; lane++) p[lane] = ((float *)&v)[lane];
}

/* Add up a vector by halves. */
static inline float sum_16(float16 v)
{
  const float8 eight = v.lo + v.hi;
  const float4 four = eight.lo + eight.hi;
  const float2 two = four.lo + four.hi;
  return two.x + two.y;
}

/* Transpose 16 vectors of 16: four rounds that interleave the halves. */
static inline void transpose16(float16 *r)
{
  float16 t[16];
#pragma unroll
  for (int round = 0; round < 4; round++) {
#pragma unroll
    for (int i = 0; i < 8; i++) {
      const float16 x = r[i], y = r[i + 8];
      t[2 * i] = (float16)(x.s0, y.s0, x.s1, y.s1, x.s2, y.s2, x.s3, y.s3,
                           x.s4, y.s4, x.s5, y.s5, x.s6, y.s6, x.s7, y.s7);
      t[2 * i + 1] = (float16)(x.s8, y.s8, x.s9, y.s9, x.sa, y.sa, x.sb, y.sb,
                               x.sc, y.sc, x.sd, y.sd, x.se, y.se, x.sf, y.sf);
    }
#pragma unroll
    for (int i = 0; i < 16; i++) r[i] = t[i];
  }
}

/* PoCL chooses its library of built-in functions by the CPU, not by the compiler's target. A vector
 * wider than the compiler's registers is passed in other registers than the library reads, and LLVM
 * ends the process. So each part is as wide as the compiler's registers. */
#define TANH_1(x) tanh(x)
#define EXP_1(x) exp(x)
#define LOG_1(x) log(x)
#define SQRT_1(x) sqrt(x)
#define EXPM1_1(x) expm1(x)
#define LOG1P_1(x) log1p(x)
#if defined(__SSE2__) && !defined(__AVX__)
#define IN_8(f, x) ((float8)(f((x).lo), f((x).hi)))
#else
#define IN_8(f, x) f(x)
#endif
#ifdef __AVX512F__
#define IN_16(f, x) f(x)
#else
#define IN_16(f, x) ((float16)(IN_8(f, (x).lo), IN_8(f, (x).hi)))
#endif
#define TANH_8(x) IN_8(tanh, x)
#define EXP_8(x) IN_8(exp, x)
#define EXPM1_8(x) IN_8(expm1, x)
#define LOG1P_8(x) IN_8(log1p, x)
#define TANH_16(x) tanh_16(x)
#define EXP_16(x) exp_16(x)
#define LOG_16(x) IN_16(log, x)
#define SQRT_16(x) IN_16(sqrt, x)
#define EXPM1_16(x) IN_16(expm1, x)
#define LOG1P_16(x) IN_16(log1p, x)

/* exp and tanh within a few units of the last place; the built-ins take about a third longer. The
 * polynomials are those of Cephes (Moshier), expf and tanhf. Adding 1.5 * 2^23 rounds to a whole number,
 * which is left in the lowest bits. */
static inline float16 exp_16(float16 x)
{
  const float16 low = x < -87.0f ? (float16)-87 : x, kept = low > 88.0f ? (float16)88 : low;
  const float16 whole = kept * M_LOG2E_F + 12582912.0f, n = whole - 12582912.0f;
  const float16 r = kept - n * 0.693359375f + n * 2.12194440e-4f;
  const float16 high = 8.3334519073e-3f + r * (1.3981999507e-3f + r * 1.9875691500e-4f);
  const float16 p = 5.0000001201e-1f + r * (1.6666665459e-1f + r * (4.1665795894e-2f + r * high));
  const float16 y = (r * r * p + r + 1) * as_float16((as_int16(whole) << 23) + 0x3f800000);
  return x < -87.0f ? (float16)0 : x > 88.0f ? (float16)INFINITY : y;
}

static inline float16 tanh_16(float16 x)
{
  const float16 size = x < 0 ? -x : x, square = x * x;
  const float16 high = 2.06390887954e-2f - square * 5.70498872745e-3f;
  const float16 middle = 1.33314422036e-1f + square * (-5.37397155531e-2f + square * high);
  const float16 near = x + x * square * (-3.33332819422e-1f + square * middle);
  const float16 far = 1 - 2 / (exp_16(2 * size) + 1);
  return size < 0.625f ? near : x < 0 ? -far : far;
}

#define DEFINE_ACTIVATIONS(SUFFIX, T)                                                              \
  /* A NaN must stay NaN for the check of finiteness; fmax would hide it. */                       \
  static inline T activate_##SUFFIX(T x, int activation)                                           \
  {                                                                                                \
    if (activation == ACTIVATION_RELU) return x < 0 ? (T)0 : x;                                    \
    if (activation == ACTIVATION_TANH) return TANH_##SUFFIX(x);                                    \
    if (activation == ACTIVATION_SIGMOID) return (T)1 / ((T)1 + EXP_##SUFFIX(-x));                 \
    if (activation == ACTIVATION_LEAKY_RELU) return x < 0 ? x * (T)LEAK : x;                       \
    if (activation == ACTIVATION_ELU) return x < 0 ? EXPM1_##SUFFIX(x) : x;                        \
    if (activation == ACTIVATION_SOFTPLUS)                                                         \
      return (x < 0 ? (T)0 : x) + LOG1P_##SUFFIX(EXP_##SUFFIX(x < 0 ? x : -x));                    \
    if (activation == ACTIVATION_HARDTANH) return x < -1 ? (T)-1 : x > 1 ? (T)1 : x;               \
    return x;                                                                                      \
  }                                                                                                \
  static inline T derive_##SUFFIX(T delta, T y, int activation)                                    \
  {                                                                                                \
    if (activation == ACTIVATION_RELU) return y <= 0 ? (T)0 : delta;                               \
    if (activation == ACTIVATION_TANH) return delta * ((T)1 - y * y);                              \
    if (activation == ACTIVATION_SIGMOID) return delta * (y * ((T)1 - y));                         \
    if (activation == ACTIVATION_LEAKY_RELU) return y < 0 ? delta * (T)LEAK : delta;               \
    if (activation == ACTIVATION_ELU) return y < 0 ? delta * (y + (T)1) : delta;                   \
    if (activation == ACTIVATION_SOFTPLUS) return delta * -EXPM1_##SUFFIX(-y);                     \
    if (activation == ACTIVATION_HARDTANH) return y <= -1 || y >= 1 ? (T)0 : delta;                \
    return delta;                                                                                  \
  }

DEFINE_ACTIVATIONS(1, float)
#if LANES == 16
DEFINE_ACTIVATIONS(16, float16)
#endif
