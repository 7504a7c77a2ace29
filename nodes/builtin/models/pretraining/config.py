"""The recipe's `pretrain` section."""

from __future__ import annotations

from typing import Annotated, Literal, TypeVar

from pydantic import BeforeValidator, Field, Strict, model_validator

from paramserver.config import MAX_EPOCHS, Fraction, Section, field_error

Method = Literal["rbm", "autoencoder"]
UnitType = Literal["binary", "gaussian", "softmax", "rectified", "continuous"]

METHOD_KEYS: dict[str, Method] = {
    **dict.fromkeys(("hidden", "k", "persistent", "chains", "sparsity", "sparsity_cost"), "rbm"),
    "corruption": "autoencoder",
}
"""The keys that apply to only one pretraining method, each mapped to that method."""

T = TypeVar("T")


def _as_tuple(value: object) -> object:
    return tuple(value) if isinstance(value, list | tuple) else (value,)


PerLayer = Annotated[
    tuple[T, ...], Strict(False), BeforeValidator(_as_tuple), Field(min_length=1, max_length=64)
]
"""One value for all pretrained layers, or a list with one value per layer."""


class PretrainConfig(Section):
    """The `pretrain` section of a recipe: greedy layer-wise unsupervised pretraining.

    Each hidden dense layer in turn is trained on the output of the layers before it. The whole
    model is then fine-tuned for `train.epochs`. A `frozen` layer is pretrained but not fine-tuned.

    Every key except `method`, `persistent`, `chains` and `unroll` takes one value for all layers,
    or a list with one value per pretrained layer.

    Attributes:
        method: `"rbm"` for restricted Boltzmann machines (Hinton 2002), or `"autoencoder"` for
            denoising autoencoders with tied weights (Vincent et al. 2008). Unset disables
            pretraining.
        epochs: The number of epochs per layer.
        learning_rate: The learning rate. The optimizer is `train.optimizer`.
        momentum: The momentum, if that optimizer uses one.
        visible: The type of the layer's input units: `"binary"`, `"gaussian"`, `"softmax"`,
            `"rectified"` or `"continuous"` (in [0, 1]). Autoencoders accept `"binary"`
            (cross-entropy loss) and `"gaussian"` (squared error). The units must cover the
            range of the layer's inputs, from which they are inferred by default.
        hidden: RBM only. The type of the layer's output units: like `visible`, but not
            `"continuous"`. Inferred by default from the layer's activation.
        k: RBM only. The number of Gibbs steps of contrastive divergence (CD-k).
        persistent: RBM only. Use persistent contrastive divergence (Tieleman 2008). Requires BSP
            and the mode `"gradient"`.
        chains: RBM only. The number of persistent chains; at least `train.microbatches`.
        sparsity: RBM only. The target mean activation of each hidden unit (Hinton 2010).
        sparsity_cost: RBM only. The weight of the sparsity penalty.
        corruption: Autoencoder only. The fraction of inputs that is set to 0.
        unroll: Pretrain a deep autoencoder (Hinton and Salakhutdinov 2006). The second half of the
            dense layers must mirror the first, and is initialized as its decoder.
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
                    raise field_error(key, 'requires pretrain.method: "rbm" or "autoencoder"')
            return self
        for key, method in METHOD_KEYS.items():
            if self.method != method and getattr(self, key) != type(self).model_fields[key].default:
                raise field_error(key, f'applies only to method "{method}": remove it')
        if self.method == "autoencoder" and set(self.visible or ()) - {"binary", "gaussian"}:
            raise field_error(
                "visible", 'must be "binary" or "gaussian" with the method "autoencoder"'
            )
        if "continuous" in (self.hidden or ()):
            raise field_error("hidden", 'must not be "continuous": only visible units support it')
        return self
