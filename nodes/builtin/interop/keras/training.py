"""Translates the arguments of Keras's `compile`: the losses, and the optimizer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from nodes.builtin.interop.keras.network import ConvertedNetwork, Tensor
from nodes.builtin.models.config import Loss

BATCH_SIZE = 32
"""The default batch size of Keras's `fit`. A model file does not record the actual batch size."""
_LOSSES: dict[str, Loss] = {
    **dict.fromkeys(("mse", "meansquarederror"), "mean_squared_error"),
    **dict.fromkeys(("mae", "meanabsoluteerror"), "mean_absolute_error"),
    **dict.fromkeys(("bce", "binarycrossentropy"), "binary_cross_entropy"),
    **dict.fromkeys(("categoricalcrossentropy", "sparsecategoricalcrossentropy"), "cross_entropy"),
}
_OPTIMIZER_KEYS = {
    "sgd": {},
    "adam": {"beta_1": "beta1", "beta_2": "beta2", "epsilon": "epsilon"},
    "adamw": {"beta_1": "beta1", "beta_2": "beta2", "epsilon": "epsilon"},
    "rmsprop": {"rho": "decay", "epsilon": "epsilon"},
    "adagrad": {"epsilon": "epsilon"},
}
_OTHER_OPTIONS = (
    "decay", "momentum", "amsgrad", "centered", "clipnorm", "use_ema", "weight_decay",
    "initial_accumulator_value", "gradient_accumulation_steps",
)  # fmt: skip


class KerasLoss(NamedTuple):
    """The loss of one output: its name in Keras (empty if it has none), options and weight."""

    name: str
    options: dict[str, Any]
    weight: float


@dataclass(frozen=True)
class ModelOutput:
    """An output of the imported model: a vector, and its loss."""

    tensor: Tensor
    loss: Loss


def keras_loss(training: Any, names: Sequence[str], index: int) -> KerasLoss:
    """Return the loss that a Keras model was compiled with for its output number `index`.

    `training` holds the arguments of Keras's `compile`, which refer to the outputs by `names`.
    """

    def select(value: Any) -> Any:
        if isinstance(value, dict) and "class_name" not in value:
            is_alone = len(value) == len(names) == 1
            return next(iter(value.values())) if is_alone else value.get(names[index])
        return value[index] if isinstance(value, list) else value

    loss, weight = (select((training or {}).get(key)) for key in ("loss", "loss_weights"))
    options = {}
    if isinstance(loss, dict) and isinstance(loss["config"], str):  # a function
        loss = loss["config"]
    elif isinstance(loss, dict):
        options = loss["config"]
        loss = loss["class_name"]
    return KerasLoss(str(loss or ""), dict(options), 1.0 if weight is None else float(weight))


def add_output(net: ConvertedNetwork, y: Tensor, given: KerasLoss, *, alone: bool) -> ModelOutput:
    """Choose the loss of a Keras output, and remove a softmax or sigmoid that the loss includes.

    Args:
        net: The network.
        y: The output.
        given: The loss that the Keras model was compiled with for this output.
        alone: Whether it is the only output. Only then can the model be a classifier.
    """
    wanted = _LOSSES.get(given.name.lower().replace("_", ""))
    last = net.layers.get(y.name, {})
    function = last.get("activation") if last.get("type") == "activation" else None
    logits = Tensor(last["inputs"][0], y.shape, y.order) if function else y
    takes_logits = given.options.get("from_logits") and function not in ("softmax", "sigmoid")
    if takes_logits and wanted:
        function = "softmax" if wanted == "cross_entropy" else "sigmoid"
        logits = y
    loss: Loss = "mean_absolute_error" if wanted == "mean_absolute_error" else "mean_squared_error"
    is_vector = alone and y.shape[-1] == max(y.shape) and sum(size > 1 for size in y.shape) <= 1
    if wanted != loss and function == "softmax" and is_vector and y.shape[-1] > 1:
        y = logits
        loss = "cross_entropy"
    elif wanted in (None, "binary_cross_entropy") and function == "sigmoid":
        y = logits
        loss = "binary_cross_entropy"
    if takes_logits and loss == wanted:
        net.notes.append("the Keras model returns logits; this one predicts their probabilities")
    if loss != wanted:
        reason = f"its loss {given.name} is not supported here" if given.name else "it has no loss"
        net.notes.append(f"{reason}: the recipe trains with {loss}")
    ignored = [key for key in ("label_smoothing", "ignore_class") if given.options.get(key)]
    if given.options.get("reduction") == "sum":
        ignored.append("the reduction sum")
    if alone and given.weight != 1:
        ignored.append(f"its weight {given.weight:g}")
    if y.mask:
        ignored.append("the mask")
    if ignored:
        net.notes.append(f"the loss ignores {', '.join(ignored)}")
    if len(y.shape) > 1:
        net.notes.append(f"the output {list(y.shape)} is flattened, and so are the targets")
    y = net.flatten(y)
    if loss == "binary_cross_entropy" and alone and y.shape == (1,):
        # softmax([0, z]) is [1 - sigmoid(z), sigmoid(z)], and the losses are equal too.
        net.notes.append("the sigmoid unit is the probability of the second of two classes")
        return ModelOutput(net.add("pad", y, widths=[[1, 0]]).resized([2]), "cross_entropy")
    last = net.layers.get(y.name, {})
    needs_logits = loss in ("cross_entropy", "binary_cross_entropy")
    is_dense = last.get("type") == "dense" and not (
        needs_logits and last["activation"] != "identity"
    )
    # An output needs a layer of its own, and a loss on logits accepts no activation.
    return ModelOutput(y if is_dense and alone else net.add("scale", y, factor=1.0), loss)


def train_section(training: Any, notes: list[str]) -> dict[str, Any]:
    """Translate a Keras model's optimizer into the `train` section of a recipe.

    A message is appended to `notes` for each setting that the recipe cannot reproduce.
    """
    entry = (training or {}).get("optimizer_config") or (training or {}).get("optimizer") or ""
    if isinstance(entry, str):
        entry = {"class_name": entry, "config": {}}
    kind = str(entry["class_name"]).rpartition(">")[2]
    options = dict(entry["config"])
    name = kind.lower()
    if name not in _OPTIMIZER_KEYS:
        reason = f"its optimizer {kind} is not supported" if kind else "it has no optimizer"
        notes.append(f"{reason}: the recipe trains with adam")
        name = "adam"
        options = {}
    default = 0.01 if name == "sgd" else 0.001
    rate = options.get("learning_rate", options.get("lr", default))
    if isinstance(rate, dict):
        rate = rate["config"].get("initial_learning_rate", default)
        notes.append(f"the learning rate's schedule is not carried over: it is constant at {rate}")
    section = {"batch_size": BATCH_SIZE, "optimizer": name, "learning_rate": rate}
    keys = _OPTIMIZER_KEYS[name] | {"clipvalue": "clip_value", "global_clipnorm": "clip_norm"}
    if name == "sgd" and options.get("momentum"):
        section["optimizer"] = "nesterov" if options.get("nesterov") else "momentum"
        keys["momentum"] = "momentum"
    if name == "adamw":
        keys["weight_decay"] = "weight_decay"
    section |= {ours: options[key] for key, ours in keys.items() if options.get(key) is not None}
    if ignored := [key for key in _OTHER_OPTIONS if options.get(key) and key not in keys]:
        notes.append(f"these options of {kind} are not carried over: {', '.join(ignored)}")
    # Keras stores float32, in which 0.001 is 0.0010000000474974513.
    return {k: float(f"{v:.7g}") if isinstance(v, float) else v for k, v in section.items()}
