/* Losses with their gradients; an item is a row [n] of `output`.
 *
 * Each row's loss and hit go to rows[2,items], which sum_rows adds up, in an order that depends on the
 * number of rows alone. Losses and gradients are multiplied by `importance`.
 */

#define LOSS(NAME, TARGET)                                                                         \
  __kernel void NAME(                                                                              \
    const __global float *output, ulong output_at, const __global TARGET *target,                  \
    ulong target_at, __global float *delta, ulong delta_at, __global float *rows, ulong rows_at,   \
    int n, float importance, int floats, ulong items, int share)
#define ROW                                                                                        \
  const __global float *x = output + output_at + row * n;                                          \
  __global float *d = delta + delta_at + row * n;
#define RESULT(loss, hit)                                                                          \
  rows[rows_at + row] = (loss)*importance;                                                         \
  rows[rows_at + items + row] = (hit) ? 1.0f : 0.0f;                                               \
  if (importance != 1)                                                                             \
    for (int c = 0; c < n; c++) d[c] *= importance;

/* A label is an int, or a float's bits if `floats` is set. A float that is no whole number is no class. */
static inline int label_of(int bits, int floats)
{
  const float label = as_float(bits);
  if (!floats) return bits;
  return label >= -1 && label < 0x1p24f && label == floor(label) ? (int)label : INT_MIN;
}

/* A row without a label, -1, counts as nothing. */
#define LABEL                                                                                      \
  const int label = label_of(target[target_at + row], floats);                                     \
  if (label == -1) {                                                                               \
    for (int c = 0; c < n; c++) d[c] = 0;                                                          \
    rows[rows_at + row] = rows[rows_at + items + row] = 0;                                         \
    continue;                                                                                      \
  }

/* The first column with the largest number. */
static inline int largest(const __global float *x, int n)
{
  int top = 0, c = 1;
  if (LANES == 16 && n >= 32) {
    float16 most = LOAD16(x);
    int16 from = 0;
    for (c = 16; c + 16 <= n; c += 16) {
      const float16 value = LOAD16(x + c);
      from = value > most ? (int16)c : from;
      most = value > most ? value : most;
    }
    int starts[16];
    *(int16 *)starts = from;
    for (int lane = 0; lane < 16; lane++) {
      const int place = starts[lane] + lane;
      if (x[place] > x[top] || (x[place] == x[top] && place < top)) top = place;
    }
  }
  for (; c < n; c++)
    if (x[c] > x[top]) top = c;
  return top;
}

/* Set d to exp(x - highest), and return its sum. */
static inline float exponentials(
  const __global float *x, float highest, __global float *d, int n)
{
  float16 sums = 0;
  float total = 0;
  int c = 0;
  for (; LANES == 16 && c < n; c += 16) {
    const float16 e = EXP_16(load_some(x + c, n - c) - highest);
    store_some(d + c, e, n - c);
    if (c + 16 <= n) sums += e;
    else for (int rest = c; rest < n; rest++) total += d[rest];
  }
  for (; c < n; c++) {
    d[c] = exp(x[c] - highest);
    total += d[c];
  }
  return total + sum_16(sums);
}

static inline bool has_nan(const __global float *x, int n)
{
  bool found = false;
  for (int c = 0; c < n; c++) found |= x[c] != x[c];
  return found;
}

/* Softmax shifted by the row's maximum; a label outside 0..n-1 gives NaN. */
LOSS(softmax_cross_entropy, int)
{
  EACH_ITEM(row)
  {
    ROW
    LABEL
    const bool known = label >= 0 && label < n;
    const int top = largest(x, n);
    const float highest = x[top];
    const float picked = known ? x[label] - highest : NAN;
    const float total = exponentials(x, highest, d, n), factor = known ? 1 / total : NAN;
    for (int c = 0; c < n; c++) d[c] *= factor;
    if (known) d[label] -= 1;
    RESULT(log(total) - picked, top == label)
  }
}

LOSS(mean_squared_error, float)
{
  const float slope = 2.0f / n;
  EACH_ITEM(row)
  {
    ROW
    const __global float *t = target + target_at + row * n;
    int top = 0, top_target = 0;
    float total = 0;
    for (int c = 0; c < n; c++) {
      const float difference = x[c] - t[c];
      total += difference * difference;
      if (x[c] > x[top]) top = c;
      if (t[c] > t[top_target]) top_target = c;
      d[c] = slope * difference;
    }
    RESULT(total / n, top == top_target)
  }
}

/* By logits; with e = exp(-|x|) nothing overflows. */
LOSS(binary_cross_entropy, float)
{
  EACH_ITEM(row)
  {
    ROW
    const __global float *t = target + target_at + row * n;
    const float slope = 1.0f / n;
    float total = 0;
    bool hit = true;
    for (int c = 0; c < n; c += 16) {
      const int count = min(16, n - c);
      const float16 logits = load_some(x + c, count), wanted = load_some(t + c, count);
      const float16 e = EXP_16(logits < 0 ? logits : -logits);
      const float16 losses = (logits < 0 ? 0 : logits) - logits * wanted + LOG1P_16(e);
      store_some(d + c, ((logits < 0 ? e : 1) / (1 + e) - wanted) * slope, count);
      for (int lane = 0; lane < count; lane++) {
        total += ((float *)&losses)[lane];
        hit = hit && (x[c + lane] > 0) == (t[c + lane] > 0.5f);
      }
    }
    RESULT(total / n, hit)
  }
}

LOSS(mean_absolute_error, float)
{
  EACH_ITEM(row)
  {
    ROW
    const __global float *t = target + target_at + row * n;
    const float slope = 1.0f / n;
    float total = 0;
    for (int c = 0; c < n; c++) {
      const float difference = x[c] - t[c];
      total += fabs(difference);
      d[c] = difference > 0 ? slope : difference < 0 ? -slope : difference;
    }
    RESULT(total / n, largest(x, n) == largest(t, n))
  }
}

/* By labels and the first of the largest wrong scores; a row of one class has none. */
LOSS(hinge, int)
{
  EACH_ITEM(row)
  {
    ROW
    LABEL
    const bool known = label >= 0 && label < n && !has_nan(x, n);
    int wrong = label == 0 ? 1 : 0;
    for (int c = wrong + 1; c < n; c++)
      if (c != label && x[c] > x[wrong]) wrong = c;
    const float margin = !known ? NAN : wrong < n ? 1 + x[wrong] - x[label] : 0;
    const float slope = !known ? NAN : margin > 0 ? 1 : 0;
    for (int c = 0; c < n; c++) d[c] = c == label ? -slope : c == wrong || !known ? slope : 0;
    RESULT(margin < 0 ? 0 : margin, largest(x, n) == label)
  }
}

/* Add up the losses and the hits of rows[2,count], from first to last; there is one item.
 * What each sum of losses loses to rounding is kept and added later (Kahan 1965), so that solvers can
 * compare the sums of many rows. */
__kernel void sum_rows(
  const __global float *rows, ulong rows_at, __global float *stats, ulong stats_at, int count,
  ulong items, int share)
{
  EACH_ITEM(item)
  {
    float loss = 0, lost = 0, hit = 0;
    for (int row = 0; row < count; row++) {
      const float next = rows[rows_at + row] - lost, sum = loss + next;
      lost = isfinite(sum) ? (sum - loss) - next : 0;
      loss = sum;
      hit += rows[rows_at + count + row];
    }
    stats[stats_at] = loss;
    stats[stats_at + 1] = hit;
  }
}
