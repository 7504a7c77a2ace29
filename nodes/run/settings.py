"""The settings that every run has, whether it trains a recipe or a script."""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self, cast

from pydantic import BeforeValidator, Field, ValidationInfo, field_validator, model_validator

from paramserver.config import (
    DEFAULT_DENSITY,
    MAX_LOCAL_STEPS,
    MAX_MICROBATCHES,
    MAX_SAFE_INTEGER,
    MIN_LOCAL_STEPS,
    ClusterConfig,
    CodecName,
    Compression,
    DeviceConfig,
    FilePath,
    LaunchConfig,
    LoadedConfig,
    Seconds,
    Section,
    StatusConfig,
    field_error,
)
from paramserver.errors import ConfigurationError

AUTH_FILE = "cluster.zookeeper.auth_file"
COMMAND_KEYS = (
    "launch.env",
    "launch.env_files",
    "launch.env_from_files",
    "launch.ssh.hosts",
    "launch.ssh.options",
    "launch.ssh.python",
    "launch.ssh.packages",
    "launch.slurm.setup",
    "launch.slurm.options",
    "launch.spark.conf",
    "launch.spark.master",
    "launch.ray.address",
    "launch.kubernetes.image",
    "launch.kubernetes.pod_template",
)
"""The keys that select code to run, or a server whose messages the driver would deserialize."""


class CheckpointConfig(Section):
    """The `checkpoint` section. A final checkpoint is also written when the run ends.

    Attributes:
        every: The interval between checkpoints, in seconds. Each may start half a second late.
            By default it is a minute, or for a script as much more as keeps the checkpoints' pauses
            below 2 % of the time.
        keep: The number of most recent checkpoints to retain. At least 2 are needed, so that
            the run can fall back if the newest is damaged.
        upload_timeout: With an output in an object store, the seconds without progress after which
            the final upload is given up. The files then stay on the driver's disk.
    """

    every: Seconds | None = None
    keep: Annotated[int, Field(ge=2)] = 3
    upload_timeout: Seconds = 300.0

    @property
    def interval(self) -> float:
        """The seconds between two checkpoints, unless a default one is lengthened."""
        return 60.0 if self.every is None else self.every


class TrackingConfig(Section):
    """The `tracking` section: the trackers that receive the learning curves. `""` unsets a key.

    Attributes:
        tensorboard: TensorBoard's log directory, on the user's machine. Each run writes to a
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


def _local_steps(value: object) -> object:
    """Check the form of `train.local_steps`, so that a wrong value gets one message and not two."""
    is_number = isinstance(value, int) and not isinstance(value, bool)
    if value != "auto" and not (is_number and 0 < cast(int, value) <= MAX_LOCAL_STEPS):
        raise ValueError(
            f'must be "auto", or a whole number from 1 to {MAX_LOCAL_STEPS:,}, not {value!r:.80}'
        )
    return value


LocalSteps = Annotated[int | Literal["auto"], BeforeValidator(_local_steps)]


def _none_is_unset(value: object) -> object:
    """Let a TOML file, which has no null, turn a default off."""
    return None if isinstance(value, str) and value == "none" else value


class RunTrainConfig(Section):
    """The keys of the `train` section that recipes and scripts share.

    Attributes:
        microbatches: The number of microbatches per step, unless the script sets it.
        local_steps: The steps after which each weight is averaged, or `"auto"`. With 1, the steps are
            synchronous, and the shards add the workers' gradients.
        compression: Compresses the workers' gradients and their total, with a recipe's codecs. With
            local steps, the default is `"int4"`, and workers that are all on one host do not compress.
        top_k_density: The fraction of the elements that `"top_k"` sends.
        max_restarts: The number of automatic restarts from the latest checkpoint, as in a recipe.
    """

    microbatches: Annotated[int, Field(gt=0, le=MAX_MICROBATCHES)] | None = None
    local_steps: LocalSteps = 1
    compression: Annotated[CodecName | None, BeforeValidator(_none_is_unset)] = None
    top_k_density: Annotated[float, Field(ge=1e-4, le=0.5)] = DEFAULT_DENSITY
    max_restarts: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 3

    @property
    def first_local_steps(self) -> int:
        """The number of local steps with which a run starts, and which it keeps unless it is "auto"."""
        return MIN_LOCAL_STEPS if self.local_steps == "auto" else self.local_steps

    def build_compression(self) -> Compression | None:
        """Return the specification of the compression, if any."""
        codec = self.compression
        return None if codec is None else Compression(codec=codec, density=self.top_k_density)


class RunSettings(Section):
    """The settings that recipes and scripts share. A checkpoint stores them for resuming.

    Attributes:
        train: Microbatches, local steps, compression and restarts.
        cluster: The peers, replication and timeouts.
        launch: The cluster manager that starts the peers, and their resources.
        device: The OpenCL device.
        status: The status page.
        checkpoint: The checkpoint interval and retention.
        tracking: TensorBoard and MLflow.
    """

    LOCATION_KEYS: ClassVar[str] = r"(cluster|launch|device|status|tracking)\."
    """Matches the keys that say where a run trains. A resumed run may change them without notice."""
    MUTABLE_KEYS: ClassVar[str] = r"checkpoint\.|train\.max_restarts$"
    """Matches the other keys that a resumed run may change; see `nodes.run.driver.resume`."""

    train: RunTrainConfig = Field(default_factory=RunTrainConfig)
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    launch: LaunchConfig = Field(default_factory=LaunchConfig)
    device: DeviceConfig = Field(default_factory=DeviceConfig)
    status: StatusConfig = Field(default_factory=StatusConfig)
    checkpoint: CheckpointConfig = Field(default_factory=CheckpointConfig)
    tracking: TrackingConfig = Field(default_factory=TrackingConfig)

    @model_validator(mode="after")
    def _check_shared_keys(self) -> Self:
        self.__dict__["status"] = self.status.with_default_host(self.cluster)
        if self.train.top_k_density != DEFAULT_DENSITY and self.train.compression != "top_k":
            raise field_error("train.top_k_density", 'requires train.compression = "top_k"')
        return self

    def dump(self) -> dict[str, Any]:
        """Return the settings as JSON-serializable values that ``model_validate`` accepts."""
        return self.model_dump(mode="json")

    def with_absolute_paths(self) -> Self:
        """Return the settings with absolute paths, because a run may resume in another directory."""
        cluster = self.cluster
        files = ("ca_file", "cert_file", "key_file")
        update: dict[str, object] = {
            "zookeeper": make_absolute(cluster.zookeeper, ("auth_file", *files)),
            "tls": make_absolute(cluster.tls, files),
        }
        shared = cluster.shared_cache
        if shared and not shared.startswith("~") and ":/" not in shared:
            update["shared_cache"] = str(Path(shared).absolute())
        sections = {
            "cluster": make_absolute(cluster, ["secret_file"]).model_copy(update=update),
            "tracking": make_absolute(self.tracking, ["tensorboard"]),
            "status": make_absolute(self.status, ["token_file"]),
        }
        return self.model_copy(update=sections)


def make_absolute[AnySection: Section](section: AnySection, keys: Iterable[str]) -> AnySection:
    """Return a section in which the paths under ``keys`` are absolute, if they are set."""
    paths = {key: getattr(section, key) for key in keys}
    absolute = {key: path.absolute() for key, path in paths.items() if path is not None}
    return section.model_copy(update=absolute)


def check_protected_keys(loaded: LoadedConfig[Any], name: str) -> None:
    """Raise ConfigurationError if the recipe file `name` sets a key that only its user may set.

    An untrusted recipe could otherwise send any local file to a server of its choice, as ZooKeeper
    credentials, or run commands on a cluster.
    """
    for key in COMMAND_KEYS:
        value = attrgetter(key)(loaded.config)
        if value and name in (by for one, by in loaded.provenance.items() if one.startswith(key)):
            raise ConfigurationError(
                f"{name}: {key}: for security, a recipe file cannot set what runs commands: "
                f"use --set {key}=…"
            )
    if loaded.provenance[AUTH_FILE] == name and loaded.config.cluster.zookeeper.auth_file:
        raise ConfigurationError(
            f"{name}: {AUTH_FILE}: for security, a recipe file cannot set the ZooKeeper credentials: "
            f"use --set {AUTH_FILE}=FILE"
        )
