/* Random operations: each element of a matrix [rows, columns] is mapped to a function of itself
 * and one uniform random number.
 *
 * The generator is Philox4x32-10: Salmon, Moraes, Dror, Shaw, "Parallel Random Numbers: As Easy as
 * 1, 2, 3" (SC11). Each block of four columns uses one counter: (block, the row's position in the
 * epoch, epoch, stream_id). `rng_state` holds the two key words, the epoch and the first row's
 * position.
 */

/* A uniform from the upper 23 bits plus half a step, so it is never 0 or 1, and 1 - u is exact. */
#define UNIFORM(word) (((float)((word) >> 9) + 0.5f) * 0x1p-23f)

/* Generate the uniforms for `count` blocks of a row. Using private memory and scalar words lets
 * CPU compilers vectorize across blocks. */
static inline void draw(
  float *u, uint count, uint block, uint row, uint stream_id, const __global int *rng_state)
{
  const uint key_low = rng_state[0], key_high = rng_state[1], epoch = rng_state[2];
  const uint position = rng_state[3] + row;
  for (uint i = 0; i < count; i++) {
    uint c0 = block + i, c1 = position, c2 = epoch, c3 = stream_id, k0 = key_low, k1 = key_high;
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
    u[4 * i] = UNIFORM(c0);
    u[4 * i + 1] = UNIFORM(c1);
    u[4 * i + 2] = UNIFORM(c2);
    u[4 * i + 3] = UNIFORM(c3);
  }
}

/* Adding x - x (normally 0) turns NaN and infinity into NaN, so they stay detectable. */
#define DEFINE_SAMPLERS(S, T)                                                                      \
  static inline T dropout_##S(T x, T u, float rate, float scale)                                   \
  {                                                                                                \
    return x * (u < rate ? (T)0 : (T)scale);                                                       \
  }                                                                                                \
  static inline T bernoulli_##S(T p, T u, float rate, float scale)                                 \
  {                                                                                                \
    return (u < p ? (T)1 : (T)0) + (p - p);                                                        \
  }                                                                                                \
  /* The inverse standard normal CDF. The single-precision erfinv is from Giles, "Approximating the\
   * erfinv function" (GPU Computing Gems, 2011). */                                               \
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
    T tail = (T)-0.000200214257f;                                                                  \
    tail = tail * x + 0.000100950558f;                                                             \
    tail = tail * x + 0.00134934322f;                                                              \
    tail = tail * x - 0.00367342844f;                                                              \
    tail = tail * x + 0.00573950773f;                                                              \
    tail = tail * x - 0.0076224613f;                                                               \
    tail = tail * x + 0.00943887047f;                                                              \
    tail = tail * x + 1.00167406f;                                                                 \
    tail = tail * x + 2.83297682f;                                                                 \
    return (w < 5.0f ? near : tail) * ((2.0f * u - 1.0f) * M_SQRT2_F);                             \
  }                                                                                                \
  static inline T gaussian_##S(T mean, T u, float rate, float scale)                               \
  {                                                                                                \
    return mean + quantile_##S(u) * scale;                                                         \
  }                                                                                                \
  static inline T noisy_relu_##S(T x, T u, float rate, float scale)                                \
  {                                                                                                \
    const T y = x + SQRT_##S(activate_##S(x, ACTIVATION_SIGMOID)) * quantile_##S(u);               \
    return y < 0 ? (T)0 : y;                                                                       \
  }                                                                                                \
  /* Inverse transform sampling from the density exp(-|x| v), mirrored for x > 0. Its cumulative   \
   * distribution (1 - exp(-|x| v)) / (1 - exp(-|x|)) equals u at v = log(1 + u (exp(-|x|) - 1)) / \
   * -|x|. */                                                                                      \
  static inline T truncated_exponential_##S(T x, T u, float rate, float scale)                     \
  {                                                                                                \
    const T slope = x > 0 ? -x : x, level = x > 0 ? 1.0f - u : u;                                  \
    const T exact = LOG1P_##S(level * EXPM1_##S(slope)) / slope;                                   \
    const T near = level + level * (1.0f - level) * slope * 0.5f;                                  \
    const T v = slope > -1e-3f ? near : exact > 1 ? (T)1 : exact;                                  \
    return x > 0 ? 1.0f - v : v;                                                                   \
  }

#if LANES == 16
#define VECTOR float16
DEFINE_SAMPLERS(16, float16)
#define EACH_SAMPLE(NAME)                                                                          \
  for (int c = 0; c < count; c += 16)                                                              \
    store_partial(to + c, NAME##_16(load_partial(from + c, count - c), u[c / 16], rate, scale),    \
                  count - c);
#else
#define VECTOR float
DEFINE_SAMPLERS(1, float)
#define EACH_SAMPLE(NAME)                                                                          \
  for (int c = 0; c < 4; c++)                                                                      \
    if (c < count) to[c] = NAME##_1(from[c], u[c], rate, scale);
#endif

/* An item is one block of four columns; `out` may alias x. */
#define SAMPLER_KERNEL(NAME)                                                                       \
  __kernel void NAME(                                                                              \
    const VIEW float *x, VIEW float *out, const VIEW int *rng_state, uint columns, uint stream_id, \
    float rate, float scale, ulong items, int per_thread)                                          \
  {                                                                                                \
    const ulong blocks = ((ulong)columns + 3) / 4;                                                 \
    const ulong first = get_global_id(0) * (ulong)per_thread, end = min(first + per_thread, items);\
    for (ulong item = first, run; item < end; item += run) {                                       \
      const ulong row = item / blocks, block = item % blocks, column = 4 * block;                  \
      const __global float *from = x + row * columns + column;                                     \
      __global float *to = out + row * columns + column;                                           \
      run = LANES == 1 ? 1 : min(min(end - item, blocks - block), (ulong)LANES);                   \
      const int count = min(4 * run, columns - column);                                            \
      VECTOR u[4];                                                                                 \
      draw((float *)u, run, block, row, stream_id, rng_state);                                     \
      EACH_SAMPLE(NAME)                                                                            \
    }                                                                                              \
  }

SAMPLER_KERNEL(dropout)
SAMPLER_KERNEL(bernoulli)
SAMPLER_KERNEL(gaussian)
SAMPLER_KERNEL(noisy_relu)
SAMPLER_KERNEL(truncated_exponential)

/* One-hot categorical sampling: pick the first column whose cumulative probability exceeds u times
 * the row's total. An item is one row. */
__kernel void sample_class(
  const VIEW float *p, VIEW float *out, const VIEW int *rng_state, uint columns, uint stream_id,
  ulong items, int per_thread)
{
  EACH_ITEM(row)
  {
    const __global float *from = p + row * columns;
    __global float *to = out + row * columns;
    float u[4], total = 0, sum = 0;
    draw(u, 1, 0, row, stream_id, rng_state);
    for (uint c = 0; c < columns; c++) total += from[c];
    const float threshold = u[0] * total, zero_or_nan = total - total;
    bool found = false;
    for (uint c = 0; c < columns; c++) {
      sum += from[c];
      const bool selected = !found && sum > threshold;
      found = found || selected;
      to[c] = (selected ? 1.0f : 0.0f) + zero_or_nan;
    }
  }
}

/* 1 / (1 - exp(-x)) - 1 / x, written as 1/2 plus an odd function, with a Taylor series near 0. An
 * item is one element. */
__kernel void truncated_exponential_mean(
  const VIEW float *x, VIEW float *out, ulong items, int per_thread)
{
  EACH_ITEM(item)
  {
    const float a = x[item], square = a * a;
    const float near = a * (1 / 12.0f - square * (1 / 720.0f - square * (1 / 30240.0f)));
    out[item] = 0.5f + (square < 0.25f ? near : 0.5f / tanh(0.5f * a) - 1 / a);
  }
}
