"""The settings of ``paramserver run``. The model, optimizer and data come from the script instead."""

from __future__ import annotations

import contextlib
import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, ClassVar, Literal, Self

from pydantic import BeforeValidator, Field, model_validator

from nodes.frameworks.command import ScriptCommand
from nodes.run import RunSettings, check_fixed_keys, restore_settings, stored_settings
from paramserver.base import PATIENCE, content_hash, open_file
from paramserver.checkpoint import Checkpoint
from paramserver.config import (
    FilePath,
    ScriptRunSpec,
    Section,
    field_error,
    find_override,
    load,
    parse_size,
)
from paramserver.errors import ConfigurationError
from paramserver_kernels.codec import QUANTIZERS

LISTENER_KEYS = ("host", "port", "advertise", "insecure")
"""The keys of ``cluster`` that can open a script's run to other machines.

They are never restored from a checkpoint, so that only the user's own options can open a run.
"""

LOCAL_STEPS_CODEC = "int4"
"""The default compression with local steps, whose error is far below the noise of those steps."""

OR_SYNCHRONOUS = "or take synchronous steps, with --local-steps 1"
"""The last remedy in the message of whatever only local steps refuse."""

CheckName = Literal["admission", "repeat", "split", "drift"]
"""A check that `ScriptConfig.warn_only` can turn into a warning."""


class ProjectConfig(Section):
    """The section ``project``: the files that a script's workers get.

    A resumed run takes none of these keys from its checkpoint.

    Attributes:
        include: Further files and directories to send, such as data that git ignores.
        exclude: Files and directories to leave out.
        overwrite: Files and directories that returned files may replace although git tracks them.
        max_size: The limit on the snapshot without ``include``, in bytes or with a binary unit: "1G".
        in_place: Whether the workers work in the current directory itself, which all of them must see,
            instead of in a copy on each host. The default is true on this machine and on Slurm.
    """

    include: list[FilePath] = Field(default_factory=list)
    exclude: list[FilePath] = Field(default_factory=list)
    overwrite: list[FilePath] = Field(default_factory=list)
    max_size: Annotated[int, Field(gt=0), BeforeValidator(parse_size)] = 256 << 20
    in_place: bool | None = None


class ScriptConfig(RunSettings):
    """The settings of ``paramserver run``. The sections are those of a recipe.

    Attributes:
        seed: Seeds the global generators of Python, NumPy and PyTorch before the script starts, and
            the random numbers of each microbatch.
        wait_for_main: Whether the workers wait for the main worker, and for its replacement if it is
            lost. With `false`, they train on and skip the code under `is_main`, at most until the last
            step of their loop. The result names those steps.
        warn_only: The checks that only warn, instead of refusing the script or turning a worker away:
            any of `"admission"`, `"repeat"`, `"split"` and `"drift"`. The result names a failed one.
        lossless_compression: Whether gradients are compressed without loss between hosts, which never
            changes the result. By default they are while the link limits the steps and a core is idle.
        scale_learning_rate: With local steps, whether the run multiplies the script's learning rate by
            the factor that keeps the workers near each other, and clips the gradients of SGD.
        train: Microbatches, local steps, compression and restarts.
        cluster: The peers, replication and timeouts. Each worker runs the script.
        launch: The cluster manager that starts the peers, and their resources.
        device: The device on which the shards apply updates, which is the CPU by default, and each
            worker's `cores`.
        status: The status page.
        checkpoint: The checkpoint interval and retention.
        tracking: TensorBoard and MLflow.
        project: The files that the workers get.
    """

    LOCATION_KEYS: ClassVar[str] = rf"{RunSettings.LOCATION_KEYS}|project\."
    MUTABLE_KEYS: ClassVar[str] = (
        rf"{RunSettings.MUTABLE_KEYS}|wait_for_main$|warn_only$|lossless_compression$"
        r"|train\.local_steps$|train\.(compression|top_k_density)$|scale_learning_rate$"
    )

    seed: Annotated[int, Field(ge=0, lt=1 << 63)] = 0
    wait_for_main: bool = True
    warn_only: list[CheckName] = Field(default_factory=list)
    lossless_compression: bool | None = None
    scale_learning_rate: bool = True
    project: ProjectConfig = Field(default_factory=ProjectConfig)

    def max_silence(self, *, has_joined: bool) -> float:
        """Return the seconds for which a script may hold the GIL before its worker is restarted.

        By then, the scheduler has evicted even a lone member, and the run needs its replacement.
        """
        cluster = self.cluster
        limit = cluster.progress_timeout
        if has_joined:
            limit = min(limit, PATIENCE * cluster.recovery_timeout)
        return max(limit, cluster.timeout)

    @property
    def works_in_place(self) -> bool:
        """True if the workers run in the user's directory, instead of in working copies."""
        if self.project.in_place is None:
            return self.launch.on in ("local", "slurm")
        return self.project.in_place

    @property
    def takes_local_steps(self) -> bool:
        """True if each worker takes steps by itself. One local step is a synchronous step."""
        return self.train.local_steps != 1

    @model_validator(mode="after")
    def _check(self) -> Self:
        if not self.takes_local_steps and not self.scale_learning_rate:
            raise field_error("scale_learning_rate", "has an effect only with --local-steps")
        if self.takes_local_steps and self.train.compression not in (None, *QUANTIZERS):
            raise field_error(
                "train.compression",
                f'local steps use "int8", "int4", "int2" or "none", not "{self.train.compression}"',
            )
        if self.takes_local_steps:
            self.__dict__["train"] = self.train.model_copy()
            self.train._set_default("compression", LOCAL_STEPS_CODEC)
            # Every exchange would wait for a worker without a share, even if the user has asked for it.
            self.__dict__["cluster"] = self.cluster.model_copy()
            self.cluster._set_default("min_in_use", 1)
        return self


def load_script_config(
    sets: Sequence[str],
    flags: Mapping[str, object],
    checkpoint: Checkpoint | None = None,
    peer_file: Path | None = None,
) -> ScriptConfig:
    """Return the settings of a script's run, from the command line, the environment and ``peer_file``.

    When a run resumes, these override the settings that are stored in its checkpoint.

    Raises:
        ConfigurationError: The settings are invalid, or change a key that must keep the checkpoint's
            value.
        BadCheckpoint: The checkpoint is corrupt, or is not that of a script.
    """
    if checkpoint is None:
        loaded = load(ScriptConfig, name="defaults", peer_file=peer_file, sets=sets, flags=flags)
    else:
        earlier = stored_script_config(checkpoint)
        stored = earlier.dump()
        for key in LISTENER_KEYS:
            del stored["cluster"][key]
        if checkpoint.spec.recipe.get("follows_gpus"):
            stored["cluster"].pop("peers", None)
        del stored["project"]  # a checkpoint must not choose which files are sent
        steps = find_override(ScriptConfig, "train.local_steps", sets, flags)
        if steps is not None and (steps != 1) != earlier.takes_local_steps:
            # Local and synchronous steps each have their own defaults.
            del stored["train"]["compression"]
            del stored["train"]["top_k_density"]
            del stored["cluster"]["min_in_use"]
            stored["scale_learning_rate"] = True
        elif earlier.takes_local_steps and earlier.cluster.min_in_use == 1:
            del stored["cluster"]["min_in_use"]  # or a new number of workers would raise it
        loaded = restore_settings(ScriptConfig, checkpoint, stored, sets, flags, peer_file)
    return loaded.config.with_absolute_paths()


def keeps_worker_count(checkpoint: Checkpoint | None) -> bool:
    """Return True if a local run resumes with its stored number of workers, whatever the GPUs."""
    if checkpoint is None or checkpoint.spec.recipe.get("follows_gpus"):
        return False
    return stored_script_config(checkpoint).launch.on == "local"


def check_same_script(checkpoint: Checkpoint, config: ScriptConfig, script: Sequence[str]) -> None:
    """Check that the settings, and the script's path and arguments, are those of the checkpoint's run.

    Any argument might select other data or another model, so none may change. The errors are as in
    `load_script_config`.
    """
    check_fixed_keys(stored_script_config(checkpoint).dump(), config)
    if checkpoint.spec.recipe.get("script") != script_fingerprint(script):
        raise ConfigurationError(
            f"script: the run in --output has another script or other arguments than "
            f"`{shlex.join(script)}`: choose another --output, or pass that run to --resume"
        )


def hash_seed(checkpoint: Checkpoint | None) -> str:
    """Return the ``PYTHONHASHSEED`` of a run's workers: the checkpoint's, the user's, or 0.

    Workers with different hash seeds would iterate over a set of strings in different orders, and so
    might number a data set's labels differently.
    """
    stored = checkpoint.spec.recipe.get("hash_seed") if checkpoint is not None else None
    seed = str(stored or os.environ.get("PYTHONHASHSEED"))
    return seed if seed.isascii() and seed.isdigit() and int(seed) < 1 << 32 else "0"


def script_fingerprint(script: Sequence[str]) -> str:
    """Return a hash of a script's path and arguments.

    The arguments themselves are not stored, because they may hold a secret, and the run's specification
    is kept in the coordinator.
    """
    return content_hash(os.fsencode(shlex.join(script)))[:16]


def script_hash(script: Sequence[str]) -> str | None:
    """Return a hash of the content of a script's file, or None if this machine cannot read it."""
    if (path := ScriptCommand.parse(script).find()) is not None:
        with contextlib.suppress(OSError), open_file(path) as file:
            return content_hash(file.read())
    return None


def stored_script_config(checkpoint: Checkpoint) -> ScriptConfig:
    """Return the settings of ``paramserver run`` that are stored in a checkpoint.

    The function raises `BadCheckpoint` if the checkpoint does not belong to a script's run.
    """
    spec = checkpoint.spec_as(ScriptRunSpec)
    return stored_settings(ScriptConfig, checkpoint, spec.recipe.get("settings"))
