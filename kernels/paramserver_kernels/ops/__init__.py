"""The operations that layers are built from, which run on any engine.

Each public function validates its arguments, raising KernelError on a shape or dtype mismatch, and
enqueues its kernels on `engine`. Arrays are float32 unless noted, and results are written to arrays
that the caller provides. The `*_reference` functions are the kernels' NumPy equivalents.

Matrix multiplications, ordinary convolutions and optimizers are not here: they are methods of `Engine`.
The kernels' sources are in `paramserver_kernels/cl`, and the layers that call these functions are in
`nodes.builtin.models.layers`. Start reading at `vectors`, the simplest module.

- `vectors`, `reductions`, `merge` and `strided` do elementwise arithmetic, sums and copies.
- `activations` and `nonlinearities` have the activation functions, and `losses` the losses.
- `batch_norm`, `layer_norm` and `max_norm` normalize activations or weights.
- `pooling` and `grouped_convolution` work on images.
- `lstm`, `recurrent` and `attention` work on sequences, and `embedding` and `sparse` on ids.
- `random` has dropout and sampling, and `boltzmann` has the operations that only RBMs need.
- `codecs` compresses vectors. It is the only module that works on host arrays, without an engine.
"""
