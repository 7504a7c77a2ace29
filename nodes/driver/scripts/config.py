"""The settings of a script's run: all but what the script itself decides."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated

from pydantic import Field, model_validator

from nodes.recipe.config import CheckpointConfig, TrackingConfig
from paramserver.config.launch import LaunchConfig
from paramserver.config.loading import load
from paramserver.config.sections import (
    MAX_MICROBATCHES,
    ClusterConfig,
    DeviceConfig,
    Section,
    StatusConfig,
    field_error,
)
from paramserver.spec.rates import MAX_SAFE_INTEGER

DEFAULTS = {"cluster": {"workers": 2}}


class ScriptTrainConfig(Section):
    """The section `train` of a script's run.

    Attributes:
        microbatches: Microbatches per step, if the script does not set them; see a recipe's key.
        max_restarts: Automatic restarts from the latest checkpoint; see a recipe's key.
    """

    microbatches: Annotated[int, Field(gt=0, le=MAX_MICROBATCHES)] | None = None
    max_restarts: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] | None = None


class ScriptConfig(Section):
    """The settings of ``paramserver run``. The sections are those of a recipe.

    Attributes:
        train: Microbatches and restarts.
        cluster: Replication and timeouts. Its ``workers`` are the copies of the script.
        launch: The engine that starts the peers, and their resources.
        device: The device on which the shards apply updates; by default the CPU.
        status: The status page.
        checkpoint: The checkpoint interval and retention.
        tracking: TensorBoard and MLflow.
    """

    train: ScriptTrainConfig = Field(default_factory=ScriptTrainConfig)
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    launch: LaunchConfig = Field(default_factory=LaunchConfig)
    device: DeviceConfig = Field(default_factory=DeviceConfig)
    status: StatusConfig = Field(default_factory=StatusConfig)
    checkpoint: CheckpointConfig = Field(default_factory=CheckpointConfig)
    tracking: TrackingConfig = Field(default_factory=TrackingConfig)

    @model_validator(mode="after")
    def _check(self) -> ScriptConfig:
        cluster = self.cluster
        self.__dict__["status"] = self.status.with_default_host(cluster)
        if (most := self.launch.max_peers) is not None and most < cluster.worker_count:
            raise field_error(
                "launch.max_peers", f"{most} is below the minimum of {cluster.worker_count}"
            )
        if "shards" not in cluster.model_fields_set:
            cluster.__dict__["shards"] = max(cluster.worker_count, cluster.replicas)
        return self


def load_script_config(sets: Sequence[str], flags: Mapping[str, object]) -> ScriptConfig:
    """Return the settings from the command line and the environment; a checkpoint supplies none.

    Raises:
        ConfigurationError: They are invalid.
    """
    return load(ScriptConfig, document=DEFAULTS, name="defaults", sets=sets, flags=flags).config
