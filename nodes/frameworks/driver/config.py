"""The settings of a script's run: all but what the script itself decides."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal

from pydantic import Field, model_validator

from nodes.frameworks.task import Rounds
from nodes.run.settings import (
    DEFAULT_DILOCO_STEPS,
    TOP_K_IN_DILOCO,
    CheckpointConfig,
    DilocoConfig,
    TrackingConfig,
)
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
from paramserver.config.spec.rates import MAX_SAFE_INTEGER
from paramserver.config.spec.run import MAX_LOCAL_STEPS
from paramserver.config.spec.table import DEFAULT_DENSITY, CodecName, Compression

DEFAULTS = {"cluster": {"workers": 2}}


class ScriptTrainConfig(Section):
    """The section `train` of a script's run.

    Attributes:
        microbatches: Microbatches per step, if the script does not set them; see a recipe's key.
        local_steps: In the mode `"diloco"`, the steps of the fastest worker between two
            synchronizations of each weight; the default is a recipe's.
        compression: Compresses the workers' pushes and pulls; see a recipe's key.
        top_k_density: The fraction of the elements that `"top_k"` sends.
        max_restarts: Automatic restarts from the latest checkpoint; see a recipe's key.
    """

    microbatches: Annotated[int, Field(gt=0, le=MAX_MICROBATCHES)] | None = None
    local_steps: Annotated[int, Field(gt=0, le=MAX_LOCAL_STEPS)] | None = None
    compression: CodecName | None = None
    top_k_density: Annotated[float, Field(ge=1e-4, le=0.5)] = DEFAULT_DENSITY
    max_restarts: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] | None = None

    def build_compression(self) -> Compression | None:
        """Return the specification of the compression, if any."""
        codec = self.compression
        return None if codec is None else Compression(codec=codec, density=self.top_k_density)


class ScriptConfig(Section):
    """The settings of ``paramserver run``. The sections are those of a recipe.

    Attributes:
        mode: `"gradient"`: the shards run the script's optimizer, in BSP. `"diloco"`: each worker runs
            it, and the shards merge the workers' changes in rounds.
        train: Microbatches, local steps, compression and restarts.
        diloco: The outer optimizer and the rounds of the mode `"diloco"`.
        cluster: Replication and timeouts. Its ``workers`` are the copies of the script.
        launch: The cluster manager that starts the peers, and their resources.
        device: The device on which the shards apply updates; by default the CPU.
        status: The status page.
        checkpoint: The checkpoint interval and retention.
        tracking: TensorBoard and MLflow.
    """

    mode: Literal["gradient", "diloco"] = "gradient"
    train: ScriptTrainConfig = Field(default_factory=ScriptTrainConfig)
    diloco: DilocoConfig = Field(default_factory=DilocoConfig)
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
        self._check_slow_network_settings()
        return self

    def _check_slow_network_settings(self) -> None:
        train = self.train
        if train.top_k_density != DEFAULT_DENSITY and train.compression != "top_k":
            raise field_error("train.top_k_density", 'requires train.compression = "top_k"')
        if self.mode != "diloco":
            keys = [f"diloco.{key}" for key in self.diloco.model_dump(exclude_defaults=True)]
            for key in keys + ["train.local_steps"] * (train.local_steps is not None):
                raise field_error(key, f'requires mode "diloco", not "{self.mode}"')
        elif train.compression == "top_k":
            raise field_error("train.compression", TOP_K_IN_DILOCO)
        elif train.microbatches is not None:
            raise field_error(
                "train.microbatches",
                'cannot be combined with mode "diloco": pass microbatches= to prepare()',
            )

    def build_rounds(self) -> Rounds | None:
        """Return the settings of the mode "diloco"; None in BSP."""
        if self.mode != "diloco":
            return None
        steps = self.train.local_steps or DEFAULT_DILOCO_STEPS
        return Rounds(self.diloco.build_spec(), self.diloco.build_optimizer(), steps)


def load_script_config(sets: Sequence[str], flags: Mapping[str, object]) -> ScriptConfig:
    """Return the settings from the command line and the environment; a checkpoint supplies none.

    Raises:
        ConfigurationError: They are invalid.
    """
    return load(ScriptConfig, document=DEFAULTS, name="defaults", sets=sets, flags=flags).config
