"""The built-in models: configuration, parameter layout, initialization and execution.

This package turns a recipe's `model` section into a graph of layers, and enqueues the graph's forward
and backward passes on an engine. The arithmetic is in `paramserver_kernels`, training steps are in
`nodes.builtin.learning`, and prediction from raw data is in `nodes.builtin.inference`.

- `model` has `Model`, which holds the graph and the layout of the weights. Start reading there.
- `config` and `layer_config` define the recipe's keys, and `api` has their Python equivalents.
- `graph`, `builders` and `sparse_builders` build the graph, and `checks` validates it.
- `layers` has the forward and backward pass of each layer type.
- `backward_plan` and `buffer_plan` plan the flow of gradients and the reuse of memory.
- `execution` runs the passes, `row_buffers` holds a minibatch's sparse rows on the device, and
  `forward` runs inference in batches.
- `initialization` and `warm_start` set the first weights, and `pretraining` trains layer by layer.
- `file` reads and writes model files, and `summary` describes a model's layers for the user.
"""

from nodes.builtin.models.config import ModelConfig
from nodes.builtin.models.layer_config import LayerConfig
from nodes.builtin.models.layers.interface import BaseLayer
from nodes.builtin.models.model import Model, TensorSpec

__all__ = ["BaseLayer", "LayerConfig", "Model", "ModelConfig", "TensorSpec"]
