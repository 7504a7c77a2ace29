"""The recipe's ``pretrain`` section."""

from __future__ import annotations

from typing import Annotated, Literal, TypeVar

from pydantic import BeforeValidator, Field, Strict, model_validator

from paramserver.config.sections import Fraction, Section, field_error
from paramserver.spec.run import MAX_EPOCHS

Method = Literal["rbm", "autoencoder"]
UnitType = Literal["binary", "gaussian", "softmax", "rectified", "continuous"]

METHOD_KEYS: dict[str, Method] = {
    **dict.fromkeys(("hidden", "k", "persistent", "chains", "sparsity", "sparsity_cost"), "rbm"),
    "corruption": "autoencoder",
}
"""The keys that one method alone takes."""

T = TypeVar("T")


def _as_tuple(value: object) -> object:
    return tuple(value) if isinstance(value, list | tuple) else (value,)


PerLayer = Annotated[
    tuple[T, ...], Strict(False), BeforeValidator(_as_tuple), Field(min_length=1, max_length=64)
]
"""One value for all layers that are pretrained, or a list with one for each."""


class PretrainConfig(Section):
    """How each dense layer but the last learns before training, one after the other, if at all.

    A layer learns for its ``epochs`` to reproduce what the layers below it make of the data; then all
    train together for ``train.epochs``. A ``frozen`` layer learns here alone.

    In a restricted Boltzmann machine ("rbm", Hinton 2002) the layer's inputs are the ``visible``
    units and its outputs the ``hidden`` ones; unless given they follow from the data and the
    activations. The "continuous" lie in 0..1. The gradient is that of contrastive divergence by
    ``k`` steps; if ``persistent``, of ``chains`` that go on from one minibatch to the next
    (Tieleman 2008). ``sparsity`` is the share of examples for which a hidden unit should be on, and
    ``sparsity_cost`` the weight of that.

    An "autoencoder" (Vincent et al. 2008) reproduces inputs of which the share ``corruption`` was
    set to 0, with the same weights the other way: by cross-entropy if they are "binary", numbers in
    0..1, and by squared error if they are "gaussian".

    With ``unroll`` the second half of the model's dense layers mirrors the first. They learn as the way
    back of the first half's, so that the whole network reproduces its input from the start (Hinton and
    Salakhutdinov 2006).

    All but ``unroll``, ``persistent`` and ``chains`` may be lists with a value for each layer.
    """

    method: Method | None = None
    epochs: PerLayer[Annotated[int, Field(gt=0, le=MAX_EPOCHS)]] = (10,)
    learning_rate: PerLayer[Annotated[float, Field(gt=0, le=1e30)]] = (0.01,)
    momentum: PerLayer[Fraction] = (0.5,)
    visible: PerLayer[UnitType] | None = None
    hidden: PerLayer[UnitType] | None = None
    k: PerLayer[Annotated[int, Field(gt=0, le=1000)]] = (1,)
    persistent: bool = False
    chains: Annotated[int, Field(gt=0, le=1 << 16)] = 100
    sparsity: PerLayer[Annotated[float, Field(gt=0, lt=1)]] | None = None
    sparsity_cost: PerLayer[Annotated[float, Field(gt=0, le=1e6)]] = (0.1,)
    corruption: PerLayer[Fraction] = (0.3,)
    unroll: bool = False

    @model_validator(mode="after")
    def _check(self) -> PretrainConfig:
        if self.method is None:
            for key in sorted(self.model_fields_set - {"method"}):
                default = type(self).model_fields[key].default
                if "method" not in self.model_fields_set or getattr(self, key) != default:
                    raise field_error(key, 'needs pretrain.method: "rbm" or "autoencoder"')
            return self
        for key, method in METHOD_KEYS.items():
            if self.method != method and getattr(self, key) != type(self).model_fields[key].default:
                raise field_error(key, f'is for the method "{method}": leave it out')
        if self.method == "autoencoder" and set(self.visible or ()) - {"binary", "gaussian"}:
            raise field_error(
                "visible", 'must be "binary" or "gaussian" with the method "autoencoder"'
            )
        if "continuous" in (self.hidden or ()):
            raise field_error("hidden", 'must not be "continuous": that is for visible units')
        return self
