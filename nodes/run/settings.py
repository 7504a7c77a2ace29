"""The settings that every run has, whether it trains a recipe or a script."""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self, TypeVar, cast

from pydantic import BeforeValidator, Field, ValidationInfo, field_validator, model_validator

from paramserver.config import (
    DEFAULT_DENSITY,
    MAX_LOCAL_STEPS,
    MAX_MICROBATCHES,
    MAX_SAFE_INTEGER,
    MAX_SLICES,
    MIN_LOCAL_STEPS,
    ClusterConfig,
    CodecName,
    Compression,
    DeviceConfig,
    DilocoSpec,
    FilePath,
    LaunchConfig,
    LoadedConfig,
    Mode,
    Optimizer,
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
        keep: The number of most recent checkpoints to retain. At least 2 are needed, so that
            the run can fall back if the newest is damaged.
        keep_versions: With `--follow`, the number of most recent versions to retain.
        keep_days: With `--follow`, the last version of this many earlier days (UTC) is retained too,
            as are those before the latest bursts of files, so that a bad day can be undone however many
            files it had. Only days with a version count.
        upload_timeout: With an output in an object store, the seconds without progress after which
            the final upload is given up. The files then stay on the driver's disk.
    """

    every: Seconds = 60.0
    keep: Annotated[int, Field(ge=2)] = 3
    keep_versions: Annotated[int, Field(ge=2)] = 30
    keep_days: Annotated[int, Field(ge=0)] = 7
    upload_timeout: Seconds = 300.0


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


Momentum = Annotated[float, Field(ge=0, lt=1)]


class OuterOptimizerConfig(Section):
    """The keys of `DilocoConfig` that a script has too. Its momentum is None to follow the workers."""

    learning_rate: Annotated[float, Field(gt=0, le=100)] = 1.0
    momentum: Momentum | None = None
    momentum_warmup: bool = True

    def momentum_limit(self, rounds: int) -> float:
        """Return the most momentum that the warm-up allows after this many rounds."""
        return rounds / (rounds + 3) if self.momentum_warmup else 1.0


class DilocoConfig(OuterOptimizerConfig):
    """The `diloco` section, for the mode `"diloco"`. `train` has the inner optimizer.

    Attributes:
        learning_rate: The rate of the outer optimizer, which applies the mean change of the workers'
            weights. At 1, without momentum, it averages their weights.
        momentum: The outer optimizer's Nesterov momentum. 0.9 is better for a language model that is
            far from convergence, and worse for a model that converges at a constant learning rate.
            A script's default is `(1 - 1/sqrt(N)) * (1 - 10/H)`, for N workers and H local steps.
        momentum_warmup: Whether round `n` limits the momentum to about `n / (n + 3)`, as in Nesterov's
            method. The first rounds' changes are the largest, and full momentum overshoots them.
        fragments: The number of parts of the model that synchronize in turn. This key and the
            following ones apply only to recipes.
        overlap: Whether workers continue training while a fragment synchronizes.
        quorum: The fraction of the workers that must have pushed before a round can close.
        grace: The seconds for which a round that has its quorum waits for the remaining workers. A push
            that arrives later joins the next round.
    """

    momentum: Momentum = 0.7
    fragments: Annotated[int, Field(gt=0, le=MAX_SLICES)] = 4
    overlap: bool = True
    quorum: Annotated[float, Field(gt=0, le=1)] = 0.5
    grace: Annotated[float, Field(ge=0, le=3600)] = 2.0

    def build_optimizer(self) -> Optimizer:
        """Return DiLoCo's outer optimizer, with which the shards apply the workers' mean update."""
        schedule = []
        n = 0
        while (limit := self.momentum_limit(n)) < self.momentum:
            schedule.append((n, round(limit, 3)))
            n += 1 + n // 3  # a short list, because the cluster map contains it
        momentum = (*schedule, (n, self.momentum)) if schedule else self.momentum
        return Optimizer(name="nesterov", learning_rate=self.learning_rate, momentum=momentum)

    def build_spec(self) -> DilocoSpec:
        """Return the `DilocoSpec`, which tells the workers how to synchronize with the shards."""
        return DilocoSpec(**self.model_dump(include=set(DilocoSpec.model_fields)))


def _local_steps(value: object) -> object:
    """Check the form of `train.local_steps`, so that a wrong value gets one message and not two."""
    is_number = isinstance(value, int) and not isinstance(value, bool)
    if value != "auto" and not (is_number and 0 < cast(int, value) <= MAX_LOCAL_STEPS):
        raise ValueError(
            f'must be "auto", or a whole number from 1 to {MAX_LOCAL_STEPS:,}, not {value!r:.80}'
        )
    return value


LocalSteps = Annotated[int | Literal["auto"], BeforeValidator(_local_steps)]


class RunTrainConfig(Section):
    """The keys of the `train` section that recipes and scripts share.

    Attributes:
        microbatches: The number of microbatches per step, unless the script sets it.
        local_steps: In the mode `"diloco"`, the steps between two synchronizations, or `"auto"`.
        compression: Compresses the workers' gradients and their total, with a recipe's codecs. With
            local steps, the default is `"int8"`, and workers that are all on one host do not compress.
        top_k_density: The fraction of the elements that `"top_k"` sends.
        max_restarts: The number of automatic restarts from the latest checkpoint, as in a recipe.
    """

    microbatches: Annotated[int, Field(gt=0, le=MAX_MICROBATCHES)] | None = None
    local_steps: LocalSteps = 1
    compression: CodecName | None = None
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
        mode: What workers push.
        train: Microbatches, local steps, compression and restarts.
        diloco: The outer optimizer of the mode `"diloco"`.
        cluster: The peers, replication and timeouts.
        launch: The cluster manager that starts the peers, and their resources.
        device: The OpenCL device.
        status: The status page.
        checkpoint: The checkpoint interval and retention.
        tracking: TensorBoard and MLflow.
    """

    LOCATION_KEYS: ClassVar[str] = r"(cluster|launch|device|status|tracking)\."
    """Matches the keys that say where a run trains. A resumed run may change them without notice."""
    MUTABLE_KEYS: ClassVar[str] = r"(checkpoint|diloco)\.|train\.max_restarts$"
    """Matches the other keys that a resumed run may change; see `nodes.run.driver.resume`."""
    DILOCO_STEPS: ClassVar[int | str] = 100
    """The default of `train.local_steps` in the mode `"diloco"`."""

    mode: Mode = "gradient"
    train: RunTrainConfig = Field(default_factory=RunTrainConfig)
    diloco: OuterOptimizerConfig = Field(default_factory=OuterOptimizerConfig)
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    launch: LaunchConfig = Field(default_factory=LaunchConfig)
    device: DeviceConfig = Field(default_factory=DeviceConfig)
    status: StatusConfig = Field(default_factory=StatusConfig)
    checkpoint: CheckpointConfig = Field(default_factory=CheckpointConfig)
    tracking: TrackingConfig = Field(default_factory=TrackingConfig)

    @model_validator(mode="before")
    @classmethod
    def _default_local_steps(cls, values: Any) -> Any:
        if not isinstance(values, dict) or values.get("mode") != "diloco":
            return values
        train = values.get("train", {})
        if isinstance(train, dict):
            return {**values, "train": {"local_steps": cls.DILOCO_STEPS, **train}}
        return values

    @model_validator(mode="after")
    def _check_shared_keys(self) -> Self:
        self.__dict__["status"] = self.status.with_default_host(self.cluster)
        if self.train.top_k_density != DEFAULT_DENSITY and self.train.compression != "top_k":
            raise field_error("train.top_k_density", 'requires train.compression = "top_k"')
        if self.mode != "diloco":
            for key in self.diloco.model_dump(exclude_defaults=True):
                raise field_error(f"diloco.{key}", f'requires mode "diloco", not "{self.mode}"')
        elif self.train.compression == "top_k":
            # Workers repeat the progress that top-k has withheld, and the outer momentum amplifies
            # that.
            raise field_error(
                "train.compression",
                '"top_k" trains badly in mode "diloco": use "int4", and more train.local_steps',
            )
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


Settings = TypeVar("Settings", bound=RunSettings)
_AnySection = TypeVar("_AnySection", bound=Section)


def make_absolute(section: _AnySection, keys: Iterable[str]) -> _AnySection:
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
