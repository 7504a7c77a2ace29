"""What a script's first call of ``prepare`` tells the driver, which never imports the script."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field
from xxhash import xxh32_intdigest

from paramserver.config import (
    MAX_MICROBATCHES,
    MAX_SLICES,
    MAX_SPARSE_TABLES,
    FrozenModel,
    RowsSpec,
    SparseTableName,
)

ROW_SLICES = 8
ADD_PREPARE = (
    "add `run = paramserver.torch.prepare(model, optimizer)` before the training loop, and loop over "
    "`run.steps(loader)` (or use paramserver.jax, .transformers, .accelerate or .lightning)"
)
"""The advice for a script that never joins its run."""

Name = Annotated[str, Field(max_length=500)]


class Description(FrozenModel):
    """What the driver must know about a script before it can start the run.

    Attributes:
        framework: "torch" or "jax".
        device: The display name of the worker's device.
        kind: Identifies the devices that compute bit-identical results.
        parameters: The number of trainable parameters.
        microbatches: The number of microbatches per step. None lets the run choose it.
        uses_batch_statistics: True if a step's result depends on how the step is split into
            microbatches, as with batch normalization.
        rows: The sparse tables by name. `sparse_tables` adds their seeds.
        row_slices: The number of slices into which the sparse tables are split.
    """

    framework: Name
    device: Name = ""
    kind: Name = ""
    parameters: Annotated[int, Field(ge=0, le=1 << 53)] = 0
    microbatches: Annotated[int, Field(gt=0, le=MAX_MICROBATCHES)] | None = None
    uses_batch_statistics: bool = False
    rows: dict[SparseTableName, RowsSpec] = Field(
        default_factory=dict, max_length=MAX_SPARSE_TABLES
    )
    row_slices: Annotated[int, Field(gt=0, le=MAX_SLICES)] = ROW_SLICES

    def sparse_tables(self, seed: int) -> dict[str, RowsSpec]:
        """Return the specifications of the sparse tables, each with a seed of its own.

        With a shared seed, two tables would start with equal rows, and training might never separate
        them.
        """
        return {
            name: rows.model_copy(update={"seed": xxh32_intdigest(f"{seed} {name}".encode())})
            for name, rows in self.rows.items()
        }
