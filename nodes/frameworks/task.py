"""The task of a script. It is built from the script's description, and imports no framework."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import paramserver.checkpoint
from nodes.frameworks.description import Description
from nodes.frameworks.settings import OR_SYNCHRONOUS, ScriptConfig, script_fingerprint
from nodes.frameworks.state import export_model
from paramserver.base import run_loop
from paramserver.checkpoint import STATE_FILE
from paramserver.config import MIN_SLICE_BYTES, ScriptRunSpec, TableSpec, parse_table_spec
from paramserver.errors import BadCheckpoint, UserError

if TYPE_CHECKING:
    from paramserver.checkpoint import Checkpoint


def export_script_model(checkpoint: Checkpoint, path: Path) -> None:
    """Write the model file of a script's checkpoint, without running the script.

    Raises:
        BadCheckpoint: The checkpoint is damaged.
        NotReady: The checkpoint cannot be read, or the file cannot be written.
    """
    with tempfile.TemporaryDirectory(prefix=".checkpoint-", dir=path.parent) as folder:
        state = Path(folder, STATE_FILE)
        try:
            checkpoint.fetch(STATE_FILE, state)
        except BadCheckpoint as error:
            raise checkpoint.with_advice(error) from None
        if checkpoint.spec.table is not None:
            run_loop(
                paramserver.checkpoint.export_model(
                    checkpoint, path, lambda _, dense, __: export_model(state, dense, has_rows=True)
                )
            )
        else:
            export_model(state, path)


def script_recipe(
    settings: ScriptConfig,
    command: Sequence[str],
    hash_seed: str,
    code_hash: str | None,
    follows_gpus: bool,
) -> dict[str, Any]:
    """Return what a script's checkpoint stores for resuming. See `ScriptTask` for the arguments."""
    return {
        "settings": settings.dump(),
        "script": script_fingerprint(command),
        "hash_seed": hash_seed,
        "code_hash": code_hash,
        "follows_gpus": follows_gpus,
    }


@dataclass(frozen=True, slots=True)
class ScriptTask:
    """The task of a run that executes a script. It implements `paramserver.training.MemberTask`.

    Attributes:
        description: The description that the first worker sent.
        settings: The run's settings.
        command: The script's path and arguments, which ``--resume auto`` compares.
        hash_seed: The workers' ``PYTHONHASHSEED``, which a resumed run keeps.
        resumed: The specification in the checkpoint from which the run resumes, if any.
        code_hash: The hash of the project's Python files, which a resumed run compares.
        follows_gpus: True if the GPUs have decided the number of workers, as they will after a resume.
    """

    description: Description
    settings: ScriptConfig
    command: Sequence[str] = ()
    hash_seed: str = "0"
    resumed: ScriptRunSpec | None = None
    code_hash: str | None = None
    follows_gpus: bool = False

    def spec(self, name: str, workers: int, microbatches: int | None) -> ScriptRunSpec:
        """Translate the description into a run specification; see `BaseTask.spec`.

        The run learns the numbers of examples, steps and epochs only from the workers' reports.
        """
        script = self.description
        settings = self.settings
        resumed = self.resumed
        fixed = settings.train.microbatches or script.microbatches
        if resumed is not None and not resumed.elastic_microbatches:
            fixed = resumed.microbatches
        if script.microbatches not in (None, fixed):
            raise UserError(
                f"the script asks for {script.microbatches} microbatches, but the run has {fixed}: "
                f"pass microbatches={fixed} in the script, or start a new run without --microbatches"
            )
        if script.rows and settings.takes_local_steps:
            raise UserError(
                f"local steps cannot train the sparse table {min(script.rows)}: use a dense "
                f"embedding, {OR_SYNCHRONOUS}"
            )
        microbatches = fixed or microbatches or workers
        return ScriptRunSpec(
            name=name,
            seed=settings.seed,
            table=self._table(microbatches),
            elastic_microbatches=not fixed,
            microbatches=microbatches,
            compression=settings.train.build_compression(),
            lossless_compression=settings.lossless_compression,
            takes_local_steps=settings.takes_local_steps,
            was_approximate=resumed is not None and resumed.approximation is not None,
            waits_for_main=settings.wait_for_main,
            min_in_use=settings.cluster.min_in_use,
            timeout=settings.cluster.timeout,
            recovery_timeout=settings.cluster.recovery_timeout,
            progress_timeout=settings.cluster.progress_timeout,
            recipe=script_recipe(
                settings, self.command, self.hash_seed, self.code_hash, self.follows_gpus
            ),
        )

    def _table(self, microbatches: int) -> TableSpec | None:
        """Return the table that holds the script's sparse tables, or None if it has none."""
        script = self.description
        if not script.rows:
            return None
        table = {
            "size": script.row_slices,
            "min_slice_bytes": MIN_SLICE_BYTES,
            "consistency": "bsp",
            "microbatches": microbatches,
            "compression": self.settings.train.build_compression(),
            "rows": script.sparse_tables(self.settings.seed),
            "row_slices": script.row_slices,
        }
        return parse_table_spec("model", table)

    def export_model(self, state: Path, path: Path) -> None:
        """Write the model file of a saved state; see `MemberTask.export_model`."""
        export_model(state, path, has_rows=bool(self.description.rows))
