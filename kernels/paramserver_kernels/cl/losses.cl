/* Loss functions fused with their gradients. An item is one row [n] of `output`.
 *
 * Each row's loss and correctness flag are written to rows[2,items], which sum_rows reduces in an
 * order that depends only on the row count. Losses and gradients are multiplied by `weight`.
 */

#define ROW                                                                                        \
  const __global float *x = output + row * n;                                                      \
  __global float *d = grad + row * n;
#define RESULT(loss, hit)                                                                          \
  const bool is_hit = hit;                                                                         \
  if (MEMBER == 0) {                                                                               \
    rows[row] = (loss)*weight;                                                                     \
    rows[items + row] = is_hit ? 1.0f : 0.0f;                                                      \
  }                                                                                                \
  if (weight != 1)                                                                                 \
    EACH_SHARE(c, n) d[c] *= weight;

#if TEAM == 1
#define ARGMAX(x) argmax(x, n)
#define TEAM_TOP(x, top) (top)

/* The index of the first maximum. */
static inline int argmax(const __global float *x, int n)
{
  int top = 0, c = 1;
  if (LANES == 16 && n >= 32) {
    float16 running_max = LOAD16(x);
    int16 from = 0;
    for (c = 16; c + 16 <= n; c += 16) {
      const float16 value = LOAD16(x + c);
      from = value > running_max ? (int16)c : from;
      running_max = value > running_max ? value : running_max;
    }
    int starts[16];
    *(int16 *)starts = from;
    for (int lane = 0; lane < 16; lane++) {
      const int position = starts[lane] + lane;
      if (x[position] > x[top] || (x[position] == x[top] && position < top)) top = position;
    }
  }
  /* Tracking the value makes this loop branch-free; the position of a maximum is unpredictable. */
  for (float best = x[top]; c < n; c++) {
    top = x[c] > best ? c : top;
    best = x[c] > best ? x[c] : best;
  }
  return top;
}
#else
#define ARGMAX(x) argmax(x, n, scratch)
#define TEAM_TOP(x, top) team_top(x, n, top, scratch)

/* The index of the first maximum of x[n], from the index `top` of each member's first maximum. An
 * index of n or more means that there is no candidate. With NaN, the result is any candidate. */
INLINE int team_top(const __global float *x, int n, int top, __local int *scratch)
{
  const float own = top < n ? x[top] : -INFINITY, best = TEAM_MAX(own);
  return TEAM_MIN_INT(own < best ? n : top);
}

INLINE int argmax(const __global float *x, int n, __local int *scratch)
{
  int top = MEMBER;
  EACH_SHARE(c, n) top = x[c] > x[top] ? c : top;
  return TEAM_TOP(x, top);
}
#endif

static inline bool has_nan(const __global float *x, int n)
{
  bool result = false;
  EACH_SHARE(c, n) result |= x[c] != x[c];
  return result;
}

/* Softmax shifted by the row's maximum; a label outside 0..n-1 gives NaN. */
GROUP_KERNEL void softmax_cross_entropy(
  const VIEW float *output, const VIEW int *target, VIEW float *grad, VIEW float *rows, int n,
  float weight, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    ROW
    const int label = target[row];
    const bool valid = label >= 0 && label < n;
    const int top = ARGMAX(x);
    const float row_max = x[top];
    const float picked = valid ? x[label] - row_max : NAN;
    const float total = TEAM_SUM(exponentials(x, row_max, d, n)), factor = valid ? 1 / total : NAN;
    EACH_SHARE(c, n) d[c] *= factor;
    if (valid && label % TEAM == MEMBER) d[label] -= 1;
    RESULT(log(total) - picked, top == label)
  }
}

GROUP_KERNEL void mean_squared_error(
  const VIEW float *output, const VIEW float *target, VIEW float *grad, VIEW float *rows, int n,
  float weight, ulong items, int per_thread)
{
  const float slope = 2.0f / n;
  EACH_TEAM_ITEM(row)
  {
    ROW
    const __global float *t = target + row * n;
    float total = 0;
    EACH_SHARE(c, n) {
      const float difference = x[c] - t[c];
      total += difference * difference;
      d[c] = slope * difference;
    }
    total = TEAM_SUM(total);
    RESULT(total / n, false)
  }
}

/* Computed from logits; using e = exp(-|x|) avoids overflow. */
GROUP_KERNEL void binary_cross_entropy(
  const VIEW float *output, const VIEW float *target, VIEW float *grad, VIEW float *rows, int n,
  float weight, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    ROW
    const __global float *t = target + row * n;
    const float slope = 1.0f / n;
    float total = 0;
#if GPU
    EACH_SHARE(c, n) {
      const float logit = x[c], e = exp(-fabs(logit));
      total += (logit < 0 ? 0 : logit) - logit * t[c] + log1p(e);
      d[c] = ((logit < 0 ? e : 1) / (1 + e) - t[c]) * slope;
    }
#else
    for (int c = 0; c < n; c += 16) {
      const int count = min(16, n - c);
      const float16 logits = load_partial(x + c, count), targets = load_partial(t + c, count);
      const float16 e = EXP_16(logits < 0 ? logits : -logits);
      const float16 losses = (logits < 0 ? 0 : logits) - logits * targets + LOG1P_16(e);
      store_partial(d + c, ((logits < 0 ? e : 1) / (1 + e) - targets) * slope, count);
      for (int lane = 0; lane < count; lane++) total += ((float *)&losses)[lane];
    }
#endif
    total = TEAM_SUM(total);
    RESULT(total / n, false)
  }
}

GROUP_KERNEL void mean_absolute_error(
  const VIEW float *output, const VIEW float *target, VIEW float *grad, VIEW float *rows, int n,
  float weight, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    ROW
    const __global float *t = target + row * n;
    const float slope = 1.0f / n;
    float total = 0;
    EACH_SHARE(c, n) {
      const float difference = x[c] - t[c];
      total += fabs(difference);
      d[c] = difference > 0 ? slope : difference < 0 ? -slope : difference;
    }
    total = TEAM_SUM(total);
    RESULT(total / n, false)
  }
}

/* Multiclass hinge loss against the first highest-scoring other class; 0 if there is only one
 * class. */
GROUP_KERNEL void hinge(
  const VIEW float *output, const VIEW int *target, VIEW float *grad, VIEW float *rows, int n,
  float weight, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    ROW
    const int label = target[row];
    const bool valid = !TEAM_ANY(has_nan(x, n)) && label >= 0 && label < n;
    int runner_up = label == MEMBER ? MEMBER + TEAM : MEMBER;
    for (int c = runner_up + TEAM; c < n; c += TEAM)
      if (c != label && x[c] > x[runner_up]) runner_up = c;
    runner_up = TEAM_TOP(x, runner_up);
    const float margin = !valid ? NAN : runner_up < n ? 1 + x[runner_up] - x[label] : 0;
    const float slope = !valid ? NAN : margin > 0 ? 1 : 0;
    EACH_SHARE(c, n) d[c] = c == label ? -slope : c == runner_up || !valid ? slope : 0;
    RESULT(margin < 0 ? 0 : margin, ARGMAX(x) == label)
  }
}

/* Multiply each row's loss and gradient by the weight of its class. */
GROUP_KERNEL void weight_classes(
  const VIEW int *target, const VIEW float *weights, VIEW float *grad, VIEW float *rows, int n,
  ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    const int label = target[row];
    if (label >= 0 && label < n) {
      const float weight = weights[label];
      if (MEMBER == 0) rows[row] *= weight;
      EACH_SHARE(c, n) grad[row * n + c] *= weight;
    }
  }
}

/* Multiply each row's loss, correctness flag and gradient by the row's weight. */
GROUP_KERNEL void weight_samples(
  const VIEW float *weights, VIEW float *grad, VIEW float *rows, int n, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(row)
  {
    const float weight = weights[row];
    if (MEMBER == 0) {
      rows[row] *= weight;
      rows[items + row] *= weight;
    }
    EACH_SHARE(c, n) grad[row * n + c] *= weight;
  }
}

/* Sum the losses and correctness flags of rows[2,count], as a single item. Each member sums its
 * losses with compensation (Kahan 1965), so that solvers can compare sums over many rows. */
GROUP_KERNEL void sum_rows(
  const VIEW float *rows, VIEW float *stats, int count, ulong items, int per_thread)
{
  EACH_TEAM_ITEM(item)
  {
    float loss = 0, compensation = 0, hit = 0;
    EACH_SHARE(row, count) {
      const float next = rows[row] - compensation, sum = loss + next;
      compensation = isfinite(sum) ? (sum - loss) - next : 0;
      loss = sum;
      hit += rows[count + row];
    }
    loss = TEAM_SUM(loss);
    hit = TEAM_SUM(hit);
    if (MEMBER == 0) {
      stats[0] = loss;
      stats[1] = hit;
    }
  }
}
