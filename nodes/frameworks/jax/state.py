"""Converts JAX's arrays and pytrees, and the objects of Flax NNX, for `nodes.frameworks.state`.

A pytree is saved as its leaves, and rebuilt with the structure of the loading worker's own pytree, so
its static parts may be anything, such as the functions of a ``TrainState``. An NNX object is loaded in
place, through its variables.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from nodes.frameworks.state import Framework, TensorLayout, Variables
from nodes.frameworks.state.framework import LOCAL, Bytes, Role
from nodes.frameworks.state.trees import is_kind

_ARRAY = "jax"
"""The `TensorLayout.device` of an ordinary array. A random key has its algorithm's name instead."""
_WEAK = "jax, weakly typed"
"""The `TensorLayout.device` of a weakly typed array, which takes the type of the other operand."""


def is_variable(value: Any) -> bool:
    """Return True for an ``nnx.Variable``."""
    return hasattr(type(value), "set_raw_value")


def is_key(value: Any) -> bool:
    """Return True for an array of random keys."""
    return isinstance(value, jax.Array) and jnp.issubdtype(value.dtype, jax.dtypes.prng_key)


def is_statistic(name: str, leaf: Any) -> bool:
    """Return True for the running mean or variance of an NNX layer, given its dotted name."""
    return name.endswith((".mean", ".var")) and is_kind(leaf, "BatchStat")


def value_of(leaf: Any) -> Any:
    """Return the content of a variable, or any other leaf itself."""
    return leaf.get_raw_value() if is_variable(leaf) else leaf


def named_leaves(tree: Any, is_leaf: Callable[[Any], bool] | None = is_variable) -> dict[str, Any]:
    """Return a pytree's leaves by names such as "layers.0.w". A variable counts as one leaf."""
    found: dict[str, Any] = {}
    for path, leaf in jax.tree.leaves_with_path(tree, is_leaf):
        name = jax.tree_util.keystr(path, simple=True, separator=".")
        found[f"{name}#{len(found)}" if name in found else name] = leaf
    return found


def is_mutable(value: Any) -> bool:
    """Return True for an NNX object, such as a module, but not for a copy of its state."""
    return is_variable(value) or is_kind(value, "Pytree")


class Params:
    """A view of the model's parameters in ``run.state``, from which the model file is written.

    They are the variable ``params``, or else the attribute ``params`` of a variable such as a
    ``TrainState``. With several of those, a name starts with that of its variable.
    """

    def __init__(self, state: Variables) -> None:
        self._state = state

    def leaves(self, collection: str = "params") -> dict[str, Any]:
        """Return the arrays by name, or those of another collection, such as "batch_stats"."""
        values = dict(self._state.items())
        found = {k: getattr(v, collection) for k, v in values.items() if hasattr(v, collection)}
        tree = values.get(collection, next(iter(found.values())) if len(found) == 1 else found)
        leaves = {name or collection: value_of(leaf) for name, leaf in named_leaves(tree).items()}
        return {name: leaf for name, leaf in leaves.items() if JAX.is_tensor(leaf)}


def _data(array: Any) -> Any:
    return jax.random.key_data(array) if is_key(array) else array


def _nodes(value: Any) -> list[Any]:
    """Return an NNX object and all those in it, except for variables."""
    nodes: list[Any] = []

    def visit(node: Any) -> bool:
        nodes.append(node)
        return is_variable(node)

    jax.tree.leaves(value, visit)
    return [node for node in nodes if is_kind(node, "Pytree")]


def _capture_object(value: Any) -> tuple[str, dict[str, Any]]:
    variables = {name: one for name, one in named_leaves(value).items() if is_variable(one)}
    tree: dict[str, Any] = {
        # Only bare arrays reach the model file, which has no use for random streams.
        name: [value_of(one)] if is_kind(one, "RngState") else value_of(one)
        for name, one in variables.items()
    }
    # These are plain attributes that a loop may change, as `model.eval()` does.
    tree[LOCAL] = [
        {k: v for k, v in vars(node).items() if isinstance(v, int | float | jax.Array)}
        for node in _nodes(value)
    ]
    is_model = any(is_kind(one, "Param") for one in variables.values())
    return "module" if is_model else "nnx", tree


def _restore_object(value: Any, tree: Any) -> None:
    for name, one in named_leaves(value).items():
        if is_variable(one):
            one.set_raw_value(tree[name][0] if is_kind(one, "RngState") else tree[name])
    for node, attributes in zip(_nodes(value), tree[LOCAL], strict=True):
        vars(node).update(attributes)


class _Jax(Framework):
    """See `Framework`."""

    format = "flax"

    def is_tensor(self, value: object) -> bool:
        return isinstance(value, jax.Array) or super().is_tensor(value)

    def layout(self, tensor: Any) -> TensorLayout:
        if not isinstance(tensor, jax.Array):
            return super().layout(tensor)
        device = _WEAK if getattr(tensor, "weak_type", False) else _ARRAY
        device = str(jax.random.key_impl(tensor)) if is_key(tensor) else device
        data = _data(tensor)
        return TensorLayout(data.dtype.name, list(data.shape), device, data.nbytes)

    def address(self, tensor: Any) -> Hashable:
        return id(tensor) if isinstance(tensor, jax.Array) else super().address(tensor)

    def to_bytes(self, tensor: Any) -> Bytes:
        return super().to_bytes(_data(tensor))

    def from_bytes(self, data: Bytes, layout: TensorLayout, into: Any = None) -> Any:
        if layout.device == "numpy":
            return super().from_bytes(data, layout, into)
        values = super().from_bytes(data, layout)
        array = jnp.asarray(values)
        if layout.device == _WEAK:  # which decides the type of a product with a narrower float
            array = jnp.full(array.shape, values.dtype.type(0).item()).at[...].set(array)
        elif layout.device != _ARRAY:
            array = jax.random.wrap_key_data(array, impl=layout.device)
        return jax.device_put(array, into.sharding) if getattr(into, "committed", 0) else array

    def role(self, value: Any) -> Role | None:
        if not is_kind(value, "Pytree"):
            return None
        if self.parameters(value):
            return "model"
        leaves = named_leaves(value).values()
        return "optimizer" if any(is_kind(leaf, "OptState") for leaf in leaves) else "other"

    def parameters(self, value: Any) -> list[Any]:
        return [leaf for leaf in named_leaves(value).values() if is_kind(leaf, "Param")]

    def running_statistics(self, value: Any) -> list[Any]:
        if isinstance(value, Params):
            return list(value.leaves("batch_stats").values())
        leaves = named_leaves({"model": value}) if is_mutable(value) else {}
        return [value_of(leaf) for name, leaf in leaves.items() if is_statistic(name, leaf)]

    def capture(self, value: Any) -> tuple[str, Any] | None:
        if isinstance(value, Params):
            statistics = value.leaves("batch_stats").items()
            return "module", value.leaves() | {f"batch_stats.{k}": v for k, v in statistics}
        if is_mutable(value):
            return _capture_object(value)
        if isinstance(value, tuple | list | dict) or jax.tree_util.all_leaves([value]):
            return super().capture(value)
        return "pytree", {k: v for k, v in named_leaves(value, None).items() if not callable(v)}

    def restore(self, kind: str, tree: Any, into: Any) -> Any:
        if kind not in ("module", "nnx", "pytree"):
            return super().restore(kind, tree, into)
        if into is None or isinstance(into, Params):  # whose arrays are loaded with run.state
            return into
        own: Mapping[str, Any] = (self.capture(into) or ("", {}))[1]
        if differing := own.keys() ^ tree.keys():
            raise ValueError(f"only one of them has {min(differing)}")
        if kind == "pytree":
            leaves = named_leaves(into, None) | tree
            return jax.tree.unflatten(jax.tree.structure(into), leaves.values())
        _restore_object(into, tree)
        return into


JAX: Framework = _Jax()
