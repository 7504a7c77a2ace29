/* The random numbers of a step: each element of a matrix [rows, columns] becomes a function of itself and
 * of one uniform number.
 *
 * Philox4x32-10 makes the uniforms: Salmon, Moraes, Dror, Shaw, "Parallel Random Numbers: As Easy as
 * 1, 2, 3" (SC11). A block of four columns has one counter: (block, place of the row in its epoch, epoch,
 * purpose). `stream` has the key's two words, the epoch, and the place of the first row.
 */

/* A word's upper 23 bits, and half a step: so neither 0 nor 1 occurs, and 1 - u is exact. */
#define UNIT(word) (((float)((word) >> 9) + 0.5f) * 0x1p-23f)

/* Write the uniforms of `count` blocks of a row. They go to private memory, and the words are no vector:
 * so compilers for CPUs compute several blocks at once. */
static inline void draw(
  float *u, uint count, uint block, uint row, uint purpose, const __global int *stream)
{
  const uint key_low = stream[0], key_high = stream[1], epoch = stream[2];
  const uint place = stream[3] + row;
  for (uint i = 0; i < count; i++) {
    uint c0 = block + i, c1 = place, c2 = epoch, c3 = purpose, k0 = key_low, k1 = key_high;
#pragma unroll
    for (int round = 0; round < 10; round++) {
      const ulong p0 = (ulong)0xD2511F53u * c0, p1 = (ulong)0xCD9E8D57u * c2;
      c0 = (uint)(p1 >> 32) ^ c1 ^ k0;
      c1 = (uint)p1;
      c2 = (uint)(p0 >> 32) ^ c3 ^ k1;
      c3 = (uint)p0;
      k0 += 0x9E3779B9u;
      k1 += 0xBB67AE85u;
    }
    u[4 * i] = UNIT(c0);
    u[4 * i + 1] = UNIT(c1);
    u[4 * i + 2] = UNIT(c2);
    u[4 * i + 3] = UNIT(c3);
  }
}

/* x - x is 0, but NaN for a NaN and for an infinity, which must not vanish. */
#define DEFINE_NUMBERS(S, T)                                                                       \
  static inline T dropout_##S(T x, T u, float rate, float scale)                                   \
  {                                                                                                \
    return x * (u < rate ? (T)0 : (T)scale);                                                       \
  }                                                                                                \
  static inline T sample_##S(T p, T u, float rate, float scale)                                    \
  {                                                                                                \
    return (u < p ? (T)1 : (T)0) + (p - p);                                                        \
  }                                                                                                \
  /* The standard normal below which the share u lies. The inverse of erf is Giles's: "Approximating \
   * the erfinv function" (GPU Computing Gems, 2011), in single precision. */                      \
  static inline T quantile_##S(T u)                                                                \
  {                                                                                                \
    const T w = -LOG_##S(4.0f * u * (1.0f - u));                                                   \
    T x = w - 2.5f, near = (T)2.81022636e-08f;                                                     \
    near = near * x + 3.43273939e-07f;                                                             \
    near = near * x - 3.5233877e-06f;                                                              \
    near = near * x - 4.39150654e-06f;                                                             \
    near = near * x + 0.00021858087f;                                                              \
    near = near * x - 0.00125372503f;                                                              \
    near = near * x - 0.00417768164f;                                                              \
    near = near * x + 0.246640727f;                                                                \
    near = near * x + 1.50140941f;                                                                 \
    x = SQRT_##S(w) - 3.0f;                                                                        \
    T far = (T)-0.000200214257f;                                                                   \
    far = far * x + 0.000100950558f;                                                               \
    far = far * x + 0.00134934322f;                                                                \
    far = far * x - 0.00367342844f;                                                                \
    far = far * x + 0.00573950773f;                                                                \
    far = far * x - 0.0076224613f;                                                                 \
    far = far * x + 0.00943887047f;                                                                \
    far = far * x + 1.00167406f;                                                                   \
    far = far * x + 2.83297682f;                                                                   \
    return (w < 5.0f ? near : far) * ((2.0f * u - 1.0f) * M_SQRT2_F);                              \
  }                                                                                                \
  static inline T gaussian_##S(T mean, T u, float rate, float scale)                               \
  {                                                                                                \
    return mean + quantile_##S(u) * scale;                                                         \
  }                                                                                                \
  static inline T rectified_##S(T x, T u, float rate, float scale)                                 \
  {                                                                                                \
    const T y = x + SQRT_##S(activate_##S(x, ACTIVATION_SIGMOID)) * quantile_##S(u);               \
    return y < 0 ? (T)0 : y;                                                                       \
  }                                                                                                \
  /* By the falling density exp(-|x| v), and by its mirror image if x is above 0. Its distribution \
   * (1 - exp(-|x| v)) / (1 - exp(-|x|)) is u at v = log(1 + u (exp(-|x|) - 1)) / -|x|. */          \
  static inline T truncated_exponential_##S(T x, T u, float rate, float scale)                     \
  {                                                                                                \
    const T slope = x > 0 ? -x : x, share = x > 0 ? 1.0f - u : u;                                  \
    const T exact = LOG1P_##S(share * EXPM1_##S(slope)) / slope;                                   \
    const T near = share + share * (1.0f - share) * slope * 0.5f;                                  \
    const T v = slope > -1e-3f ? near : exact > 1 ? (T)1 : exact;                                  \
    return x > 0 ? 1.0f - v : v;                                                                   \
  }

#if LANES == 16
#define WIDE float16
DEFINE_NUMBERS(16, float16)
#define EACH_NUMBER(NAME)                                                                          \
  for (int c = 0; c < count; c += 16)                                                              \
    store_some(to + c, NAME##_16(load_some(from + c, count - c), u[c / 16], rate, scale), count - c);
#else
#define WIDE float
DEFINE_NUMBERS(1, float)
#define EACH_NUMBER(NAME)                                                                          \
  for (int c = 0; c < 4; c++)                                                                      \
    if (c < count) to[c] = NAME##_1(from[c], u[c], rate, scale);
#endif

/* An item is a block; `out` may be x. */
#define NUMBERS_KERNEL(NAME)                                                                       \
  __kernel void NAME(                                                                              \
    const __global float *x, ulong x_at, __global float *out, ulong out_at,                        \
    const __global int *stream, ulong stream_at, uint columns, uint purpose, float rate,           \
    float scale, ulong items, int share)                                                           \
  {                                                                                                \
    const ulong blocks = ((ulong)columns + 3) / 4;                                                 \
    const ulong first = get_global_id(0) * (ulong)share, end = min(first + share, items);          \
    for (ulong item = first, run; item < end; item += run) {                                       \
      const ulong row = item / blocks, block = item % blocks, column = 4 * block;                  \
      const __global float *from = x + x_at + row * columns + column;                              \
      __global float *to = out + out_at + row * columns + column;                                  \
      run = LANES == 1 ? 1 : min(min(end - item, blocks - block), (ulong)LANES);                   \
      const int count = min(4 * run, columns - column);                                            \
      WIDE u[4];                                                                                   \
      draw((float *)u, run, block, row, purpose, stream + stream_at);                              \
      EACH_NUMBER(NAME)                                                                            \
    }                                                                                              \
  }

NUMBERS_KERNEL(dropout)
NUMBERS_KERNEL(sample)
NUMBERS_KERNEL(gaussian)
NUMBERS_KERNEL(rectified)
NUMBERS_KERNEL(truncated_exponential)

/* Set the column to 1 in which the sum of a row's probabilities passes u times their sum, and the others
 * to 0. An item is a row. */
__kernel void sample_class(
  const __global float *p, ulong p_at, __global float *out, ulong out_at,
  const __global int *stream, ulong stream_at, uint columns, uint purpose, ulong items, int share)
{
  EACH_ITEM(row)
  {
    const __global float *from = p + p_at + row * columns;
    __global float *to = out + out_at + row * columns;
    float u[4], total = 0, sum = 0;
    draw(u, 1, 0, row, purpose, stream + stream_at);
    for (uint c = 0; c < columns; c++) total += from[c];
    const float wanted = u[0] * total, nothing = total - total;
    bool found = false;
    for (uint c = 0; c < columns; c++) {
      sum += from[c];
      const bool here = !found && sum > wanted;
      found = found || here;
      to[c] = (here ? 1.0f : 0.0f) + nothing;
    }
  }
}

/* 1 / (1 - exp(-x)) - 1 / x, in a form that is odd about 1/2, and by its series near 0. An item is an
 * element. */
__kernel void truncated_exponential_mean(
  const __global float *x, ulong x_at, __global float *out, ulong out_at, ulong items, int share)
{
  EACH_ITEM(item)
  {
    const float a = x[x_at + item], square = a * a;
    const float near = a * (1 / 12.0f - square * (1 / 720.0f - square * (1 / 30240.0f)));
    out[out_at + item] = 0.5f + (square < 0.25f ? near : 0.5f / tanh(0.5f * a) - 1 / a);
  }
}
