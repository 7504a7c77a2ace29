/* The codecs; ops/codecs.py describes their formats, and why every device computes the same bits.
 *
 * An item is one block of `block` values, so no two work-items touch the same memory. `base` and
 * `residual` may be NULL. Conversions are written as bit operations, because built-ins on wide
 * vectors are slow or broken on PoCL; see common.cl.
 */

#pragma OPENCL FP_CONTRACT OFF

typedef uint8 unaligned_uint8 __attribute__((aligned(4)));
typedef uint4 unaligned_uint4 __attribute__((aligned(4)));
typedef uint2 unaligned_uint2 __attribute__((aligned(4)));
typedef short16 unaligned_short16 __attribute__((aligned(4)));

/* Magnitudes as bfloat16 bits. */
#define TINY 0x0d80u
#define LARGEST 0x7f7fu
#define LARGEST_SCALE 0x7e7fu
#define NOT_FINITE 0x7f80u
/* Adding 1.5 * 2^23 rounds to an integer, which ends up in the low mantissa bits. */
#define ROUNDER 12582912.0f
#define TOP_K_BLOCK 4096
/* The sign bits of four shorts. */
#define SIGNS 0x8000800080008000ul

#define LARGER(a, b) ((a) > (b) ? (a) : (b))
/* How many of the 16 values from `x` are before `end`. */
#define COUNT(x, end) ((x) + 16 <= (end) ? 16 : (x) < (end) ? (int)((end) - (x)) : 0)

#define LAYOUT ulong length, int block, int kept, ulong items, int per_thread
#define DECODING ulong length, int block, int kept, float factor, ulong items, int per_thread

static inline float16 flush_tiny(float16 x)
{
  return (as_uint16(x) & 0x7fffffffu) < TINY << 16 ? (float16)0 : x;
}

/* The values to encode, padded with zeros. */
static inline float16 load_total(
  const __global float *values, const __global float *base, const __global float *residual,
  ulong x, int count)
{
  float16 total = load_partial(values + x, count);
  if (base)
    total -= load_partial(base + x, count);
  else if (residual)
    total += load_partial(residual + x, count);
  return flush_tiny(total);
}

static inline void store_decoded(
  const __global float *base, __global float *out, ulong x, float16 decoded, float factor, int count)
{
  if (base) decoded = flush_tiny(load_partial(base + x, count) + decoded * factor);
  store_partial(out + x, decoded, count);
}

/* Round to the nearest bfloat16, ties to even, without overflow; return its 16 bits. */
static inline uint16 to_bfloat16(float16 x)
{
  const uint16 size = as_uint16(x) & 0x7fffffffu;
  const uint16 rounded = (size + (size >> 16 & 1u) + 0x7fffu) >> 16;
  const uint16 finite = rounded > LARGEST ? (uint16)LARGEST : rounded;
  return (size >= NOT_FINITE << 16 ? (uint16)NOT_FINITE : finite) | (as_uint16(x) >> 16 & 0x8000u);
}

__kernel void encode_bf16(
  const VIEW float *values, const VIEW float *base, VIEW float *residual, VIEW uint *payload,
  VIEW uint *workspace, LAYOUT)
{
  EACH_ITEM(item) {
    const ulong x = 16 * item;
    const int count = COUNT(x, length);
    const float16 total = load_total(values, base, residual, x, count);
    const uint16 halves = to_bfloat16(total);
    *(__global unaligned_uint8 *)(payload + 8 * item) = halves.even | halves.odd << 16;
    if (residual) store_partial(residual + x, total - as_float16(halves << 16), count);
  }
}

__kernel void decode_bf16(
  const VIEW uint *payload, const VIEW float *base, VIEW float *out, DECODING)
{
  const uint16 shifts = (uint16)(16, 0, 16, 0, 16, 0, 16, 0, 16, 0, 16, 0, 16, 0, 16, 0);
  EACH_ITEM(item) {
    const uint8 words = *(const __global unaligned_uint8 *)(payload + 8 * item);
    const uint16 bits = words.s0011223344556677 << shifts & 0xffff0000u;
    store_decoded(base, out, 16 * item, as_float16(bits), factor, COUNT(16 * item, length));
  }
}

/* The scale of a block, as bfloat16 bits. `peak` is its largest value, rotated left by one bit. */
static inline uint block_scale(uint peak, int bits)
{
  const uint size = peak >> 1, shift = (bits - 1) << 7, rounded = (size + 0xffffu) >> 16;
  if (size >= NOT_FINITE << 16) return NOT_FINITE;
  if (rounded < TINY + shift) return 0;
  const uint scale = (rounded > LARGEST ? LARGEST : rounded) - shift;
  return (scale > LARGEST_SCALE ? LARGEST_SCALE : scale) | (~peak & 1u) << 15;
}

/* 1 / scale to 22 bits, by integer division: OpenCL's float division may be off by 2.5 ULPs. */
static inline float reciprocal(uint scale)
{
  const uint quotient = as_uint((float)((1u << 30) / (128u | (scale & 127u))));
  const uint size = quotient + ((104u - (scale >> 7 & 255u)) << 23);
  return scale ? as_float(size | (scale & 0x8000u) << 16) : 0.0f;
}

static inline void quantize(
  const __global float *values, const __global float *base, __global float *residual,
  __global uint *payload, ulong length, ulong item, ulong items, int block, int bits)
{
  const ulong start = item * block;
  /* As integers, the largest positive and the largest negative value of each lane. */
  int16 positive = 0;
  uint16 negative = 0x80000000u;
  for (ulong x = start; x < start + block; x += 16) {
    const float16 total = load_total(values, base, residual, x, COUNT(x, length));
    positive = LARGER(positive, as_int16(total));
    negative = LARGER(negative, as_uint16(total));
  }
  const uint16 peaks = LARGER(as_uint16(positive) << 1, negative << 1 | 1u);
  const uint8 eight = LARGER(peaks.lo, peaks.hi);
  const uint4 four = LARGER(eight.lo, eight.hi);
  const uint2 two = LARGER(four.lo, four.hi);
  const uint scale = block_scale(LARGER(two.x, two.y), bits);
  __global ushort *scales = (__global ushort *)payload;
  scales[item] = scale;
  if (item + 1 == items && items % 2) scales[items] = 0;

  const float inverse = reciprocal(scale), limit = 1 << (bits - 1);
  for (ulong x = start; x < start + block; x += 16) {
    const int count = COUNT(x, length);
    const float16 total = load_total(values, base, residual, x, count);
    float16 level = total * inverse;
    level = level < -limit ? (float16)(-limit) : level;
    level = (level > limit - 1 ? (float16)(limit - 1) : level) + ROUNDER;
    const uint16 codes = as_uint16(level) & ((1u << bits) - 1);
    const uint8 pairs = codes.even | codes.odd << bits;
    const uint4 quads = pairs.even | pairs.odd << 2 * bits;
    __global uint *words = payload + (items + 1) / 2 + x * bits / 32;
    if (bits == 8)
      *(__global unaligned_uint4 *)words = quads;
    else if (bits == 4)
      *(__global unaligned_uint2 *)words = quads.even | quads.odd << 16;
    else
      *words = quads.x | quads.y << 8 | quads.z << 16 | quads.w << 24;
    if (residual)
      store_partial(residual + x, total - (level - ROUNDER) * as_float(scale << 16), count);
  }
}

static inline void dequantize(
  const __global uint *payload, const __global float *base, __global float *out, ulong length,
  float factor, ulong item, ulong items, int block, int bits)
{
  const float scale = as_float((uint)((const __global ushort *)payload)[item] << 16);
  const uint16 lanes = (uint16)(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15);
  const uint16 to_top = (uint)(32 - bits) - (lanes * (uint)bits & 31u);
  for (ulong x = item * block; x < (item + 1) * block; x += 16) {
    const __global uint *words = payload + (items + 1) / 2 + x * bits / 32;
    uint16 spread;
    if (bits == 8) {
      const uint4 four = *(const __global unaligned_uint4 *)words;
      spread = four.s0000111122223333;
    } else if (bits == 4) {
      spread = (uint16)((uint8)(words[0]), (uint8)(words[1]));
    } else {
      spread = (uint16)(words[0]);
    }
    const int16 codes = as_int16(spread << to_top) >> (32 - bits);
    const float16 level = as_float16(codes + as_int(ROUNDER)) - ROUNDER;
    store_decoded(base, out, x, level * scale, factor, COUNT(x, length));
  }
}

#define DEFINE_QUANTIZER(BITS, BLOCK)                                                              \
  __kernel void encode_int##BITS(                                                                  \
    const VIEW float *values, const VIEW float *base, VIEW float *residual, VIEW uint *payload,    \
    VIEW uint *workspace, LAYOUT)                                                                  \
  {                                                                                                \
    EACH_ITEM(item) quantize(values, base, residual, payload, length, item, items, BLOCK, BITS);   \
  }                                                                                                \
  __kernel void decode_int##BITS(                                                                  \
    const VIEW uint *payload, const VIEW float *base, VIEW float *out, DECODING)                   \
  {                                                                                                \
    EACH_ITEM(item) dequantize(payload, base, out, length, factor, item, items, BLOCK, BITS);      \
  }

DEFINE_QUANTIZER(8, 256)
DEFINE_QUANTIZER(4, 64)
DEFINE_QUANTIZER(2, 64)

static inline int count_at_least(const __global unaligned_short16 *halves, int vectors, short least)
{
  /* Sums the signs of differences, because Oclgrind miscounts the results of comparisons. */
  short16 smaller = 0;
  for (int at = 0; at < vectors; at++) smaller -= ((halves[at] & (short)0x7fff) - least) >> 15;
  const short8 eight = smaller.lo + smaller.hi;
  const short4 four = eight.lo + eight.hi;
  return 16 * vectors - (four.x + four.y + four.z + four.w);
}

/* A work-item rounds its block into its own part of `workspace`, which would take too much private
 * memory on a GPU. It finds the magnitude of the last value to keep by bisection. */
__kernel void encode_top_k(
  const VIEW float *values, const VIEW float *base, VIEW float *residual, VIEW uint *payload,
  VIEW uint *workspace, LAYOUT)
{
  const int vectors = (block + 15) / 16;
  EACH_ITEM(item) {
    __global uint *own = workspace + get_global_id(0) * (TOP_K_BLOCK / 2);
    __global unaligned_short16 *halves = (__global unaligned_short16 *)own;
    const ulong start = item * block, end = min(start + block, length);
    for (int at = 0; at < vectors; at++) {
      const ulong x = start + 16 * at;
      const float16 total = load_total(values, base, residual, x, COUNT(x, end));
      const uint16 rounded = to_bfloat16(total);
      halves[at] = as_short16(rounded.even | rounded.odd << 16);
      if (residual) store_partial(residual + x, total, COUNT(x, end));
    }

    short least = 0;
    int ties = kept;
    for (short bit = 1 << 14; bit; bit >>= 1) {
      const int count = count_at_least(halves, vectors, least | bit);
      if (count >= kept)
        least |= bit;
      else
        ties = kept - count;
    }

    __global uint *words = payload + item * kept;
    int taken = 0;
    for (int at = 0; at < vectors && taken < kept; at++) {
      const short16 vector = halves[at];
      const ulong4 margins = as_ulong4((vector & (short)0x7fff) - least);
      if (!(~(margins.x & margins.y & margins.z & margins.w) & SIGNS)) continue;
      /* Without branches, which would be mispredicted: the next word overwrites a rejected one. */
      for (int lane = 0; lane < 16 && taken < kept; lane++) {
        const uint value = (ushort)((const short *)&vector)[lane];
        const int size = value & 0x7fff, is_tie = (size == least) & (ties > 0);
        words[taken] = value << 16 | (16 * at + lane);
        taken += (size > least) | is_tie;
        ties -= is_tie;
      }
    }
    for (int at = 0; residual && at < kept; at++) {
      const ulong x = start + (words[at] & 0xffffu);
      if (x < end) residual[x] -= as_float(words[at] & 0xffff0000u);
    }
  }
}

__kernel void decode_top_k(
  const VIEW uint *payload, const VIEW float *base, VIEW float *out, DECODING)
{
  EACH_ITEM(item) {
    const ulong start = item * block, end = min(start + block, length);
    for (ulong x = start; x < end; x += 16) {
      const int count = COUNT(x, end);
      store_partial(out + x, base ? load_partial(base + x, count) : (float16)0, count);
    }
    for (int at = 0; at < kept; at++) {
      const uint word = payload[item * kept + at];
      const ulong x = start + (word & 0xffffu);
      if (x >= end) continue;
      float value = as_float(word & 0xffff0000u);
      if (base) {
        value = base[x] + value * factor;
        if ((as_uint(value) & 0x7fffffffu) < TINY << 16) value = 0;
      }
      out[x] = value;
    }
  }
}
