"""The `Task` of a script. It is built from the script's description, and imports no framework."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
from safetensors import SafetensorError, safe_open

from nodes.frameworks.description import Description, Slot
from nodes.frameworks.settings import ScriptConfig, script_fingerprint, stored_script_config
from nodes.frameworks.step_counts import set_skipped_steps, skipped_steps
from paramserver.base import Floats, aligned, content_hash, pluralize
from paramserver.checkpoint import write_safetensors
from paramserver.config import (
    DEFAULT_ROW_SLICES,
    MIN_SLICE_BYTES,
    SCRIPT_TASK,
    RunSpec,
    parse_strict,
    parse_table_spec,
)
from paramserver.errors import BadCheckpoint, UserError

if TYPE_CHECKING:
    from paramserver.checkpoint import Checkpoint
    from paramserver.training import PeerContext

SKIPPED_KEY = "skipped_steps"
"""The model file's metadata key for the number of steps in which each parameter had no gradient."""


def description_of(spec: RunSpec) -> Description:
    """Return the description in the specification of a script's run.

    Raises:
        InvalidDocument: The specification has no description, or a malformed one.
    """
    return parse_strict(Description, spec.recipe.get("description"))


def save_script_model(checkpoint: Checkpoint, path: Path, weights: Floats) -> None:
    """Write a checkpoint's dense weights as its run would, without running the script."""
    task = ScriptTask(description_of(checkpoint.spec), stored_script_config(checkpoint))
    task.save(path, weights, {})


class ScriptTask:
    """The task that trains what a script has described. It implements `paramserver.training.task.Task`.

    The model file is a plain safetensors file that uses the model's own tensor names. It holds the
    float32 master weights, the buffers and the int64 counters, but no frozen tensors. The driver adds
    the sparse tables to it.

    Args:
        description: The description that the first worker sent.
        settings: The run's settings.
        microbatches: Fixes the number of microbatches per step, in place of ``train.microbatches``.
        command: The script's path and arguments, which ``--resume auto`` compares.
        standalone: True if the script has started the run itself. Its settings for the cluster and the
            status page are then not stored, because they would not suit ``paramserver run --resume``.
    """

    def __init__(
        self,
        description: Description,
        settings: ScriptConfig,
        microbatches: int | None = None,
        *,
        command: Sequence[str] = (),
        standalone: bool = False,
    ) -> None:
        self.description, self._settings = description, settings
        self._fingerprint = script_fingerprint(command)
        self._microbatches = microbatches or settings.train.microbatches
        self._unstored = {"cluster", "status"} if standalone else None

    def spec(self, name: str, workers: int, microbatches: int | None) -> RunSpec:
        """Translate the description into a run specification; see `Task.spec`."""
        script, settings, data = self.description, self._settings, self.description.data
        cluster, diloco = settings.cluster, settings.mode == "diloco"
        microbatches = microbatches or self._microbatches
        if diloco != (script.optimizer is None):
            raise UserError(f"the script was prepared for another mode than that of run {name}")
        fixed = script.microbatches or self._microbatches or script.uses_batch_statistics or diloco
        table: dict[str, object] = {
            "optimizer": script.optimizer,
            "consistency": "bsp",
            "microbatches": microbatches or script.microbatches or min(workers, data.batch_size),
            "min_slice_bytes": cluster.min_slice_bytes,
        }
        if diloco:  # the script splits its own steps, and fragments consist of slices
            slice_bytes, microbatches = cluster.min_slice_bytes or MIN_SLICE_BYTES, None
            table = {"optimizer": settings.diloco.build_optimizer(), "min_slice_bytes": slice_bytes}
        if microbatches and microbatches > data.batch_size:
            raise UserError(
                f"the script's batch of {data.batch_size} cannot be split into {microbatches} "
                "microbatches: the batch size is that of a whole step, over all workers"
            )
        if microbatches and script.microbatches not in (None, microbatches):
            raise UserError(
                f"the script asks for {script.microbatches} microbatches, but the run has "
                f"{microbatches}"
            )
        document = script.model_dump(mode="json", exclude_defaults=True)
        stored = settings.model_dump(mode="json", exclude=self._unstored)
        return RunSpec(
            name=name,
            task=SCRIPT_TASK,
            seed=script.seed,
            table=parse_table_spec(
                "model",
                {
                    "size": script.size,
                    **table,
                    "state": script.size - script.trainable_size,
                    "compression": settings.train.build_compression(),
                    "rows": script.sparse_tables(),
                    "row_slices": script.row_slices if script.rows else DEFAULT_ROW_SLICES,
                },
            ),
            batch_size=data.batch_size,
            elastic_microbatches=not fixed,
            local_steps=settings.train.local_steps,
            diloco=settings.diloco.build_spec() if diloco else None,
            epochs=script.epochs,
            max_steps=script.max_steps,
            examples=data.examples,
            validation_examples=script.validation.examples if script.validation else 0,
            early_stopping=script.early_stopping,
            data_fingerprint=content_hash(data.model_dump_json().encode())[:16],
            timeout=cluster.timeout,
            recovery_timeout=cluster.recovery_timeout,
            recipe={"description": document, "settings": stored, "script": self._fingerprint},
        )

    def explain_worker_limit(self, workers: int) -> str | None:
        """Return a note that workers beyond the first ``workers`` would be idle, or None.

        A model with batch statistics keeps the number of microbatches with which its run started. The
        note is not needed if the user chose that number.
        """
        script = self.description
        chosen = script.microbatches or self._microbatches
        if not script.uses_batch_statistics or chosen or self._settings.mode == "diloco":
            return None
        count = pluralize(min(workers, script.data.batch_size), "microbatch", "microbatches")
        return (
            f"BatchNorm or InstanceNorm keeps each step at {count}, so an added worker is only a "
            "spare: to use up to N workers, start with --microbatches N"
        )

    def blobs(self) -> Mapping[str, Path]:
        """Return no files, because each worker loads its own data."""
        return {}

    def save(self, path: Path, weights: Floats, metadata: Mapping[str, str]) -> None:
        """Write the model's state dict, with a tied tensor under each name; see `Task.save`."""
        script = self.description
        tensors: dict[str, npt.NDArray[Any]] = {}
        for slot in self._slots():
            values = weights[slot.elements]
            if slot.tensor.role == "counter":
                values = np.rint(values).astype(np.int64)
            tensors |= dict.fromkeys(slot.tensor.names, values.reshape(slot.tensor.shape))
        own = {"format": "pt" if script.framework == "torch" else "np"}  # transformers checks it
        if (skipped := skipped_steps(weights[script.step_counts])).any():
            own[SKIPPED_KEY] = json.dumps(skipped.tolist())
        write_safetensors(path, tensors, {**own, **metadata})

    def load(self, path: Path) -> Floats:
        """Return the weights of a file that `save` wrote."""
        weights = aligned(self.description.size)
        weights.fill(0)
        try:
            with safe_open(path, "numpy") as file:
                for slot in self._slots():
                    values = file.get_tensor(name := slot.tensor.names[0])
                    if values.shape != slot.tensor.shape:
                        raise ValueError(f"{name} has shape {list(values.shape)}")
                    weights[slot.elements] = values.reshape(-1)
                skipped = json.loads((file.metadata() or {}).get(SKIPPED_KEY, "0"))
            set_skipped_steps(weights[self.description.step_counts], skipped)
        except (OSError, SafetensorError, TypeError, ValueError) as error:
            raise BadCheckpoint(f"{path} does not hold the script's model: {error}") from error
        return weights

    def _slots(self) -> tuple[Slot, ...]:
        return self.description.parameters + self.description.buffers

    def has_diverged(self, weights: Floats) -> bool:
        """Return False, because the driver cannot run the model to check it."""
        return False

    def test_report(self, payloads: Sequence[bytes]) -> dict[str, Any]:
        """Return an empty report, because a script tests its model itself after the loop."""
        return {}

    def solver(self, spec: RunSpec, peer: PeerContext, checkpoint: Checkpoint | None) -> None:
        """Return None, because scripts are never trained with a solver."""
