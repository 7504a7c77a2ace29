"""Converts PyTorch's objects for `nodes.frameworks.state`, which saves and restores them.

- `conversion` handles tensors, modules, optimizers and generators. Start reading there.
- `tensors` takes tensor subclasses and quantized tensors apart.
- `frozen` and `applied_gradients` find what a saved state can leave out.
"""
