"""The layer types: their shapes, weights, and forward and backward passes.

A layer is an immutable description that enqueues operations of `paramserver_kernels` on the arrays that
it is given. It allocates nothing and reads no configuration. To add a layer type, write its class here,
its keys in `nodes.builtin.models.layer_config`, and its builder in `nodes.builtin.models.builders`.

- `interface` defines `BaseLayer`. Start reading there, and then read `dense` as an example.
- `dense`, `convolution`, `pooling` and `normalization` have the layers of those names.
- `elementwise` has activations and dropout.
- `merging` combines or slices inputs, and `rearranging` permutes, flips, repeats and pads them.
- `sequences` has dense embeddings, recurrent layers and attention.
- `sparse` has the layers whose weights are the rows of a sparse table.
- `wrappers` applies another layer to each time step, or without its bias or gain.
"""
