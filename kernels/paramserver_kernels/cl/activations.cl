/* Standalone activations and their gradients. An item is one element. */

__kernel void activate(
  const VIEW float *a, VIEW float *out, int activation, ulong items, int per_thread)
{
#define ACTIVATED(SUFFIX, LOAD) activate_##SUFFIX(LOAD(a + i), activation)
  MAP_ELEMENTS(ACTIVATED)
}

/* a is grad_output, b is the activation's output. */
__kernel void activate_gradient(
  const VIEW float *a, const VIEW float *b, VIEW float *out, int activation, ulong items,
  int per_thread)
{
#define BACKWARD(SUFFIX, LOAD) backward_##SUFFIX(LOAD(a + i), LOAD(b + i), activation)
  MAP_ELEMENTS(BACKWARD)
}
