/* Included in every program. LANES (16 on CPU devices, 1 elsewhere) is defined by the host.
 *
 * Vectors are accessed through 4-byte-aligned pointers instead of vload16 and vstore16, and
 * multiply-adds are written a * b + c instead of fma(): on PoCL 3 (LLVM 14) those built-ins are
 * calls that spill registers, whereas these compile to single AVX-512 instructions.
 */

/* PoCL does not inline min and max either, and each call spills all vector registers. These macros
 * evaluate an argument twice, so an argument must have no side effects. */
#if LANES == 16
#undef min
#undef max
#define min(x, y) ((y) < (x) ? (y) : (x))
#define max(x, y) ((x) < (y) ? (y) : (x))
#endif

/* The kernels for CPUs are vectorized by hand. Without this hint, Intel's runtime also vectorizes
 * them across work-items, and takes more than a minute to compile attention instead of a second. */
#if LANES == 16
#define __kernel __kernel __attribute__((vec_type_hint(float16)))
#endif

typedef float16 unaligned16 __attribute__((aligned(4)));
typedef float8 unaligned8 __attribute__((aligned(4)));
typedef float4 unaligned4 __attribute__((aligned(4)));
typedef int16 unaligned_int16 __attribute__((aligned(4)));

#define LOAD16(p) (*(const __global unaligned16 *)(p))
#define LOAD8(p) (*(const __global unaligned8 *)(p))
#define STORE16(p, v) (*(__global unaligned16 *)(p) = (v))
#define STORE8(p, v) (*(__global unaligned8 *)(p) = (v))

/* Whether the program is compiled for a GPU, or for any other device that is not a CPU. */
#define GPU (LANES == 1)

/* Declares a function that is always inlined. Every function that reaches a barrier needs this,
 * because Mesa's driver crashes on a barrier in a function that it has not inlined. */
#define INLINE static inline __attribute__((always_inline))

/* Declares a kernel whose work-items cooperate. The host defines GROUP_SIZE and GROUP_ITEMS from the
 * operation's WorkGroup (engine/operation.py). Both are 1 on a CPU. */
#define GROUP_KERNEL __kernel __attribute__((reqd_work_group_size(GROUP_SIZE, 1, 1)))

/* Loop over this work-item's `per_thread` items; see engine/operation.py. */
#define EACH_ITEM(item)                                                                            \
  for (ulong item = get_global_id(0) * (ulong)per_thread,                                          \
       item##_end = min(item + per_thread, items);                                                 \
       item < item##_end; item++)

/* This work-item's range [first, end) of elements. `first` is a multiple of LANES, which keeps the
 * scalar remainder short. */
#define ELEMENT_RANGE                                                                              \
  const ulong rounded = ((ulong)per_thread + LANES - 1) / LANES * LANES;                           \
  const ulong first = get_global_id(0) * rounded, end = min(first + rounded, items);

/* Vectorized loop from x to end, skipped on scalar devices; the caller handles the remainder. */
#define EACH_16(x, end) for (; LANES == 16 && x + 16 <= end; x += 16)

/* Load `count` lanes (1 to 16) and zero the others. Built-ins are many times faster on vectors
 * than on scalars, so this pays off even for a few lanes. */
static inline float16 load_partial(const __global float *p, int count)
{
  if (count >= 16) return LOAD16(p);
  float16 result = 0;
  for (int lane = 0; lane < count; lane++) ((float *)&result)[lane] = p[lane];
  return result;
}

static inline void store_partial(__global float *p, float16 v, int count)
{
  if (count >= 16) {
    STORE16(p, v);
    return;
  }
  for (int lane = 0; lane < count; lane++) p[lane] = ((float *)&v)[lane];
}

/* Horizontal sum by pairwise reduction. */
static inline float sum_16(float16 v)
{
  const float8 eight = v.lo + v.hi;
  const float4 four = eight.lo + eight.hi;
  const float2 two = four.lo + four.hi;
  return two.x + two.y;
}

/* Transpose a 16 x 16 block in four rounds of interleaving. */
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

/* PoCL picks its built-in function library by the host CPU, not by the compiler's target. A vector
 * wider than the target's registers is then passed in different registers than the library
 * expects, and LLVM aborts, or allocates memory without end. So no built-in may take or return a
 * vector except through these macros, which split it into pieces of the target's register width. */
#define TANH_1(x) tanh(x)
#define EXP_1(x) exp(x)
#define LOG_1(x) log(x)
#define SQRT_1(x) sqrt(x)
#define EXPM1_1(x) expm1(x)
#define LOG1P_1(x) log1p(x)
#if defined(__SSE2__) && !defined(__AVX__)
#define APPLY_8(f, x) ((float8)(f((x).lo), f((x).hi)))
#else
#define APPLY_8(f, x) f(x)
#endif
#ifdef __AVX512F__
#define APPLY_16(f, x) f(x)
#else
#define APPLY_16(f, x) ((float16)(APPLY_8(f, (x).lo), APPLY_8(f, (x).hi)))
#endif
#define TANH_16(x) tanh_16(x)
#define EXP_16(x) exp_16(x)
#define LOG_16(x) APPLY_16(log, x)
#define SQRT_16(x) APPLY_16(sqrt, x)
#define EXPM1_16(x) APPLY_16(expm1, x)
#define LOG1P_16(x) APPLY_16(log1p, x)

/* exp and tanh to within a few ULPs; the built-ins take about a third longer. The polynomials are
 * from Cephes (Moshier), expf and tanhf. Adding 1.5 * 2^23 rounds to an integer, which ends up in
 * the low mantissa bits. */
static inline float16 exp_16(float16 x)
{
  const float16 low = x < -87.0f ? (float16)-87 : x, clamped = low > 88.0f ? (float16)88 : low;
  const float16 rounded = clamped * M_LOG2E_F + 12582912.0f, n = rounded - 12582912.0f;
  const float16 r = clamped - n * 0.693359375f + n * 2.12194440e-4f;
  const float16 high = 8.3334519073e-3f + r * (1.3981999507e-3f + r * 1.9875691500e-4f);
  const float16 p = 5.0000001201e-1f + r * (1.6666665459e-1f + r * (4.1665795894e-2f + r * high));
  const float16 y = (r * r * p + r + 1) * as_float16((as_int16(rounded) << 23) + 0x3f800000);
  /* `x < low` equals `x < -87`. Using that comparison twice compiles to a negated vector mask, which
   * Oclgrind 21.10 evaluates wrongly. */
  return x < low ? (float16)0 : x > 88.0f ? (float16)INFINITY : y;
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
  /* NaN must propagate for the finiteness check; fmax would hide it. */                           \
  static inline T activate_##SUFFIX(T x, int activation)                                           \
  {                                                                                                \
    if (activation == ACTIVATION_RELU) return x < 0 ? (T)0 : x;                                    \
    if (activation == ACTIVATION_TANH) return TANH_##SUFFIX(x);                                    \
    if (activation == ACTIVATION_SIGMOID) return (T)1 / ((T)1 + EXP_##SUFFIX(-x));                 \
    if (activation == ACTIVATION_LEAKY_RELU) return x < 0 ? x * (T)LEAKY_RELU_SLOPE : x;           \
    if (activation == ACTIVATION_ELU) return x < 0 ? EXPM1_##SUFFIX(x) : x;                        \
    if (activation == ACTIVATION_SOFTPLUS)                                                         \
      return (x < 0 ? (T)0 : x) + LOG1P_##SUFFIX(EXP_##SUFFIX(x < 0 ? x : -x));                    \
    if (activation == ACTIVATION_HARDTANH) return x < -1 ? (T)-1 : x > 1 ? (T)1 : x;               \
    return x;                                                                                      \
  }                                                                                                \
  static inline T backward_##SUFFIX(T grad_output, T y, int activation)                            \
  {                                                                                                \
    if (activation == ACTIVATION_RELU) return y <= 0 ? (T)0 : grad_output;                         \
    if (activation == ACTIVATION_TANH) return grad_output * ((T)1 - y * y);                        \
    if (activation == ACTIVATION_SIGMOID) return grad_output * (y * ((T)1 - y));                   \
    if (activation == ACTIVATION_LEAKY_RELU)                                                       \
      return y < 0 ? grad_output * (T)LEAKY_RELU_SLOPE : grad_output;                              \
    if (activation == ACTIVATION_ELU) return y < 0 ? grad_output * (y + (T)1) : grad_output;       \
    if (activation == ACTIVATION_SOFTPLUS) return grad_output * -EXPM1_##SUFFIX(-y);               \
    if (activation == ACTIVATION_HARDTANH) return y <= -1 || y >= 1 ? (T)0 : grad_output;          \
    return grad_output;                                                                            \
  }                                                                                                \
  /* The gate of a recurrent cell: the sigmoid, or with a slope the hard sigmoid. */               \
  static inline T gate_##SUFFIX(T x, float slope)                                                  \
  {                                                                                                \
    if (slope == 0) return (T)1 / ((T)1 + EXP_##SUFFIX(-x));                                       \
    const T y = slope * x + 0.5f;                                                                  \
    return y < 0 ? (T)0 : y > 1 ? (T)1 : y;                                                        \
  }                                                                                                \
  static inline T gate_backward_##SUFFIX(T grad_output, T y, float slope)                          \
  {                                                                                                \
    if (slope == 0) return grad_output * y * ((T)1 - y);                                           \
    return y <= 0 || y >= 1 ? (T)0 : grad_output * slope;                                          \
  }

DEFINE_ACTIVATIONS(1, float)
#if LANES == 16
DEFINE_ACTIVATIONS(16, float16)
#endif
