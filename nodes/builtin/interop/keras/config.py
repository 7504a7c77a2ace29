"""Parses the configuration of any Keras version into one tree of layers with their weights."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from nodes.builtin.interop.keras.container import KerasFile, Weights
from nodes.errors import ModelError

MODELS = ("Sequential", "Functional", "Model")
_MASK_OPERATIONS = ("NotEqual", "Any", "ConvertToTensor")
"""Keras 3 stores the computation of a mask as operations among the layers."""
_CLASS_ALIASES = {
    "Convolution1D": "Conv1D", "Convolution2D": "Conv2D", "AtrousConvolution1D": "Conv1D",
    "AtrousConvolution2D": "Conv2D", "BatchNormalizationV1": "BatchNormalization",
    "TrueDivide": "Divide", "tf.__operators__.add": "Add", "tf.math.add": "Add",
    "tf.math.subtract": "Subtract", "tf.math.multiply": "Multiply", "tf.math.truediv": "Divide",
    "tf.math.divide": "Divide", "tf.math.negative": "Negative", "tf.nn.bias_add": "Add",
}  # fmt: skip
_KERAS_1_MERGES = {
    "sum": "Add", "mul": "Multiply", "ave": "Average", "max": "Maximum", "concat": "Concatenate",
}  # fmt: skip
_KERAS_1_KEYS = {
    "output_dim": "units", "bias": "use_bias", "nb_filter": "filters", "border_mode": "padding",
    "filter_length": "kernel_size", "subsample": "strides", "subsample_length": "strides",
    "stride": "strides", "pool_length": "pool_size", "atrous_rate": "dilation_rate", "p": "rate",
    "inner_activation": "recurrent_activation", "dropout_W": "dropout", "length": "size",
    "dropout_U": "recurrent_dropout", "concat_axis": "axis", "sigma": "stddev",
}  # fmt: skip
_KERAS_1_UNUSED = ("init", "inner_init", "forget_bias_init", "consume_less", "input_length")


class Ref(NamedTuple):
    """A reference to a tensor, by its layer's name and the indices of the call and the output."""

    layer: str
    call: int
    output: int


class LayerCall(NamedTuple):
    """One application of a layer in a Functional model.

    Attributes:
        inputs: The operands that are tensors.
        constants: The other operands as Keras serialized them, by their position among all operands.
        arguments: Further arguments, such as `training`.
        mask: The tensor from which an explicit mask is computed, and the value that is masked.
    """

    inputs: list[Ref]
    constants: dict[int, Any]
    arguments: dict[str, Any]
    mask: tuple[Ref, float] | None = None


@dataclass
class KerasLayer:
    """A layer or a model, with the class and option names of Keras 2.

    Attributes:
        kind: The class name.
        name: The layer's name.
        options: Its configuration, without nested layers.
        layers: The nested layers, which are a model's layers, a wrapper's inner layer, or the two
            directions of `Bidirectional`.
        calls: Its applications in the enclosing Functional model.
        weights: Its own weights, in Keras's order.
        is_operation: Whether it is an operator or a function, as `+` or `keras.ops.concatenate`. Some
            have the name of a layer, but treat masks and constants differently.
    """

    kind: str
    name: str
    options: dict[str, Any]
    layers: list[KerasLayer] = field(default_factory=list)
    calls: list[LayerCall] = field(default_factory=list)
    weights: Weights = field(default_factory=list)
    is_operation: bool = False

    def walk(self) -> Iterator[KerasLayer]:
        """Yield this layer and all layers inside it."""
        yield self
        for layer in self.layers:
            yield from layer.walk()

    def error(self, text: str) -> ModelError:
        """Return an error that names this layer."""
        return ModelError(f"layer {self.name} ({self.kind}): {text}")


def major_version(file: KerasFile) -> int:
    """Return the major version of Keras that wrote a file; raise ModelError unless it is 1 to 3."""
    if not re.match(r"[123]\.", file.version):
        raise ModelError(f"written by Keras {file.version!r:.40}: only 1 to 3 are supported")
    return int(file.version[0])


def parse(entry: Any, version: int) -> KerasLayer:
    """Parse a serialized layer or model, without its weights."""
    kind = str(entry["class_name"])
    config = entry["config"]
    options: dict[str, Any] = {"layers": config} if isinstance(config, list) else dict(config)
    module = str(entry.get("module", "keras") or "__main__")  # a script's or a notebook's is null
    if module.partition(".")[0] not in ("keras", "tf_keras"):  # even if it has a built-in's name
        kind = f"{module}.{kind}"
    is_operation = version >= 3 and "trainable" not in options and kind != "InputLayer"
    if kind == "TFOpLambda":  # how Keras 2 stores an operator or a function of TensorFlow
        is_operation = True
        kind = f"tf.{options.pop('function')}"
    kind = _CLASS_ALIASES.get(kind, kind)
    if version == 1:
        kind, options = _upgrade(kind, options)
    if "batch_shape" in options:
        options["batch_input_shape"] = options.pop("batch_shape")
    if shape := (entry.get("build_config") or {}).get("input_shape"):
        options.setdefault("build_input_shape", shape)
    name = str(entry.get("name") or options.get("name", "model"))
    layer = KerasLayer(kind, name, options, is_operation=is_operation)
    if kind in MODELS:
        entries = options.pop("layers")
        operations = {e["name"]: e for e in entries if e["class_name"] in _MASK_OPERATIONS}
        for one in entries:
            if one["class_name"] not in _MASK_OPERATIONS:
                layer.layers.append(parse(one, version))
                nodes = one.get("inbound_nodes") or ()
                layer.layers[-1].calls = [_call(node, operations) for node in nodes]
    elif kind in ("TimeDistributed", "Bidirectional"):
        inner = options.pop("layer")
        layer.layers.append(parse(inner, version))
        if kind == "Bidirectional":
            if layer.layers[0].layers:  # each level of nesting would double the work
                raise layer.error(f"is not supported around a {layer.layers[0].kind}")
            backward = options.pop("backward_layer", None)
            layer.layers.append(parse(backward or inner, version))
            if not backward:
                layer.layers[1].options["go_backwards"] = not inner["config"].get("go_backwards")
    return layer


def _upgrade(kind: str, options: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Translate a Keras 1 layer's class name and options to the names that later versions use."""
    keys = _KERAS_1_KEYS if kind != "Embedding" else {}
    options = {keys.get(k, k): value for k, value in options.items() if k not in _KERAS_1_UNUSED}
    if kind != "Embedding":
        options.pop("input_dim", None)
    if "nb_row" in options:
        options["kernel_size"] = [options.pop("nb_row"), options.pop("nb_col")]
    if ordering := options.pop("dim_ordering", None):
        options["data_format"] = {"tf": "channels_last", "th": "channels_first"}.get(ordering, "?")
    if kind == "Merge" and "layers" not in options and str(options["mode"]) in _KERAS_1_MERGES:
        kind = _KERAS_1_MERGES[options["mode"]]
        kept = ("name", "axis") if kind == "Concatenate" else ("name",)
        options = {key: options[key] for key in kept}
    return kind, options


def references(value: Any) -> list[Ref]:
    """Return the tensors that a nested structure of a configuration refers to.

    Raises:
        ModelError: The structure contains a constant.
    """
    operands = _operands(value)
    for operand in operands:
        if not isinstance(operand, Ref):
            raise ModelError(f"a constant ({operand!r:.40}) in place of a tensor is not supported")
    return operands


def _operands(value: Any) -> list[Any]:
    """Flatten a nested structure into a `Ref` for each tensor, and the constants between them.

    A part without any tensor, such as a list of numbers, is a single constant.
    """
    match value:
        case {"class_name": "__keras_tensor__", "config": {"keras_history": inner}}:
            return _operands(inner)
        case {"class_name": "__tuple__", "config": {"value": inner}}:
            return _operands(inner)
        case ["_CONSTANT_VALUE", _, constant, *_]:  # Keras 2
            return [constant]
        case [str(layer), int(call), int(output), *_]:
            return [Ref(layer, call, output)]
        case dict() if "class_name" not in value:
            return _operands([value[key] for key in sorted(value)])  # as Keras flattens a dict
        case list():
            parts = [operand for item in value for operand in _operands(item)]
            if not parts or any(isinstance(part, Ref) for part in parts):
                return parts
    return [value]


def _call(node: Any, operations: dict[str, Any]) -> LayerCall:
    if isinstance(node, dict):  # Keras 3
        inputs = node["args"]
        arguments = dict(node.get("kwargs", {}))
    else:
        inputs = [node] if isinstance(node[0], str) else node
        arguments = {k: v for one in inputs if len(one) > 3 for k, v in (one[3] or {}).items()}
        # TensorFlow's arithmetic gets its second operand as a keyword argument.
        second = [arguments.pop(key) for key in ("y", "bias") if key in arguments]
        if second and len(inputs) > 1:  # a Python list as the first operand has an entry per number
            inputs = [[_operands(one)[0] for one in inputs]]
        inputs = [*inputs, *second]
    operands = _operands(inputs)
    refs = [one for one in operands if isinstance(one, Ref)]
    constants = {index: one for index, one in enumerate(operands) if not isinstance(one, Ref)}
    masks = arguments.pop("mask", None)
    if isinstance(masks, list):  # a merge, which also gets its inputs' masks implicitly
        masks = None
    mask = None if masks is None else _mask_source(masks, operations)
    if masks is not None and mask is None:
        arguments["mask"] = "a computed tensor"
    given = {key: value for key, value in arguments.items() if value is not None}
    return LayerCall(refs, constants, given, mask)


def _mask_source(tensor: Any, operations: dict[str, Any]) -> tuple[Ref, float] | None:
    """Find the input and the padding value from which a Keras model computes the mask `tensor`.

    The function recognizes the masks `x != value` and `any(x != value, axis=-1)`, and returns `(x,
    value)` for them. It returns None for any other mask.
    """
    for _ in _MASK_OPERATIONS:
        ref = _operands(tensor)[0]
        operation = operations.get(ref.layer) if isinstance(ref, Ref) else None
        if operation is None:
            break
        tensor, *others = operation["inbound_nodes"][0]["args"]
        if operation["class_name"] == "NotEqual" and isinstance(others[0], int | float):
            return references(tensor)[0], float(others[0])
        if operation["class_name"] != "Any" or operation["config"]["axis"] not in (-1, [-1]):
            break
    return None


def assign_weights(model: KerasLayer, file: KerasFile) -> None:
    """Give each weight of the file to its layer.

    Raises:
        ModelError: A weight belongs to no layer, or its layer is ambiguous.
    """
    if file.archive:
        groups = dict(_archive_groups(model, ()))
        for name, values in sorted(file.weights, key=lambda one: (len(one[0][-1]), one[0][-1])):
            path = tuple("layers" if p == "_layer_checkpoint_dependencies" else p for p in name)
            if path[:-2] in groups:
                groups[path[:-2]].weights.append((name, values))
            elif "seed_generator" not in path:
                raise ModelError(f"weight {'/'.join(name)!r} belongs to no layer")
        return
    names = {layer.name for layer in model.layers}
    if stray := [name for name, _ in file.weights if name[0] not in names]:
        raise ModelError(f"weight {'/'.join(stray[0])!r} belongs to no layer")
    for layer in model.layers:
        _assign_h5(layer, [(name[1:], one) for name, one in file.weights if name[0] == layer.name])


def _archive_groups(
    layer: KerasLayer, path: tuple[str, ...]
) -> Iterator[tuple[tuple[str, ...], KerasLayer]]:
    """Yield (path, layer) for each HDF5 group of a `.keras` file that can hold a layer's weights.

    Keras names a model's groups after the layers' classes and numbers the repeats, as in `layers/dense`
    and `layers/dense_1`.
    """
    if not layer.layers:
        yield from ((path, layer), ((*path, "cell"), layer))
    counts: Counter[str] = Counter()
    for index, inner in enumerate(layer.layers):
        if layer.kind in MODELS:
            kind = re.sub("(.)([A-Z][a-z]+)", r"\1_\2", inner.kind)
            kind = re.sub("([a-z])([A-Z])", r"\1_\2", kind).lower()
            group = ["layers", f"{kind}_{counts[kind]}" if counts[kind] else kind]
            counts[kind] += 1
        elif layer.kind == "Bidirectional":
            group = [("forward_layer", "backward_layer")[index]]
        else:
            group = ["layer"]
        yield from _archive_groups(inner, (*path, *group))


def _assign_h5(layer: KerasLayer, weights: Weights) -> None:
    if not layer.layers:
        layer.weights = weights
    elif layer.kind not in MODELS:
        share = -(-len(weights) // len(layer.layers))
        for index, inner in enumerate(layer.layers):
            _assign_h5(inner, weights[index * share : (index + 1) * share])
    else:
        owners = _owners(layer, weights)
        for index, inner in enumerate(layer.layers):
            _assign_h5(inner, [one for one, o in zip(weights, owners, strict=True) if o == index])


def _owners(model: KerasLayer, weights: Weights) -> list[int]:
    """Return, for each weight of a nested model, the index of the layer that it belongs to.

    Weights are matched to layers by name, because their order in the file depends on the Keras version
    and on which layers were frozen.
    """
    names = [[one.name for one in layer.walk()] for layer in model.layers]
    # The name alone; as Keras 1 wrote it; with the suffix that TensorFlow adds after reloading.
    for suffix in ("/", "_(W|U|b|gamma|beta|running_|alphas)", r"_\d+/"):
        patterns = [re.compile(f"(^|/)({'|'.join(map(re.escape, n))}){suffix}") for n in names]
        matches = [
            [index for index, pattern in enumerate(patterns) if pattern.search("/".join(name))]
            for name, _ in weights
        ]
        if all(len(indices) == 1 for indices in matches):
            return [indices[0] for indices in matches]
    raise model.error("the names of its weights do not identify their layers: save it as .keras")
