/* Copy planes [h,w] into the zero-padded layout [padded_h, row], where each row is deinterleaved
 * into `phases` runs of `run` elements. An item is one plane. */
__kernel void pad(
  const VIEW float *x, __global float *out, int h, int w, int padded_h, int row, int run,
  int phases, int pad_y, int pad_x, ulong items, int per_thread)
{
  EACH_ITEM(item) {
    const __global float *plane = x + item * h * w;
    __global float *to = out + item * padded_h * row;
    for (int y = 0; y < padded_h; y++, to += row) {
      const bool inside = y >= pad_y && y < pad_y + h;
      const __global float *from = plane + (y - pad_y) * w;
      if (inside && phases == 1) {
        int at = 0;
        for (; at < pad_x; at++) to[at] = 0;
        int left = w;
        for (; left >= 8; left -= 8, at += 8) STORE8(to + at, LOAD8(from + at - pad_x));
        for (; left > 0; left--, at++) to[at] = from[at - pad_x];
        for (; at < row; at++) to[at] = 0;
        continue;
      }
      for (int at = 0; at < row; at++) {
        const int column = at % run * phases + at / run - pad_x;
        const bool valid = inside && at / run < phases && column >= 0 && column < w;
        to[at] = valid ? from[column] : 0;
      }
    }
  }
}
