"""The settings that every run has, whether it trains a recipe or a script."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field, ValidationInfo, field_validator

from paramserver.config.sections import (
    FilePath,
    PositiveInt,
    Seconds,
    Section,
)
from paramserver.config.spec.run import (
    DilocoSpec,
)
from paramserver.config.spec.slicing import MAX_SLICES
from paramserver.config.spec.table import (
    Optimizer,
)

DEFAULT_DILOCO_STEPS = 100

TOP_K_IN_DILOCO = '"top_k" trains badly in mode "diloco": use "int4", and more train.local_steps'
"""Workers repeat the progress that top-k has withheld, and the outer momentum amplifies that."""


class CheckpointConfig(Section):
    """The `checkpoint` section of a recipe. A final checkpoint is also written when the run ends.

    Attributes:
        every: The interval between checkpoints, in seconds.
        keep: The number of most recent checkpoints to retain.
        upload_timeout: With an output in an object store, the seconds without progress after which
            the final upload is given up. The files then stay on the driver's disk.
    """

    every: Seconds = 60.0
    keep: PositiveInt = 3
    upload_timeout: Seconds = 300.0


class TrackingConfig(Section):
    """The `tracking` section of a recipe: where else the learning curves go. `""` unsets a key.

    Attributes:
        tensorboard: TensorBoard's log directory, on the driver's machine. Each run writes to a
            subdirectory with its name. Requires the extra `tensorboard`.
        mlflow: The name of an MLflow experiment, on the server that the environment variable
            `MLFLOW_TRACKING_URI` names. Requires the extra `mlflow`.
    """

    tensorboard: FilePath | None = None
    mlflow: Annotated[str, Field(max_length=500)] | None = None

    @field_validator("tensorboard", "mlflow", mode="before")
    @classmethod
    def _not_a_url(cls, value: object, info: ValidationInfo) -> object:
        if "://" in str(value):  # not repeated, as it may contain a password
            raise ValueError(
                "must be a directory, not a URL"
                if info.field_name == "tensorboard"
                else "must be an experiment's name: put the URL in MLFLOW_TRACKING_URI"
            )
        return None if value == "" else value


class DilocoConfig(Section):
    """The `diloco` section of a recipe, for the mode `"diloco"`. `train` has the inner optimizer.

    Attributes:
        learning_rate: The rate of the outer optimizer, which applies the mean change of the workers'
            weights. At 1, without momentum, it averages their weights.
        momentum: The outer optimizer's Nesterov momentum. 0.9 is better for a language model that is
            far from convergence, and worse for a model that converges at a constant learning rate.
        momentum_warmup: Whether round `n` limits the momentum to about `n / (n + 3)`, as in Nesterov's
            method. The first rounds' changes are the largest, and full momentum overshoots them.
        fragments: The number of parts of the model that synchronize in turn.
        overlap: Whether workers train on while a fragment synchronizes.
        quorum: The fraction of the workers whose pushes let a round close.
        grace: The seconds for which a round then waits for the others. A later push joins the next.
    """

    learning_rate: Annotated[float, Field(gt=0, le=100)] = 1.0
    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.7
    momentum_warmup: bool = True
    fragments: Annotated[int, Field(gt=0, le=MAX_SLICES)] = 4
    overlap: bool = True
    quorum: Annotated[float, Field(gt=0, le=1)] = 0.5
    grace: Annotated[float, Field(ge=0, le=3600)] = 2.0

    def build_optimizer(self) -> Optimizer:
        """Return the outer optimizer."""
        schedule, n = [], 0
        while self.momentum_warmup and (limit := n / (n + 3)) < self.momentum:
            schedule.append((n, round(limit, 3)))
            n += 1 + n // 3  # a short list, because the cluster map contains it
        momentum = (*schedule, (n, self.momentum)) if schedule else self.momentum
        return Optimizer(name="nesterov", learning_rate=self.learning_rate, momentum=momentum)

    def build_spec(self) -> DilocoSpec:
        """Return how the workers synchronize."""
        return DilocoSpec(**self.model_dump(include=set(DilocoSpec.model_fields)))
