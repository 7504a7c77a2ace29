"""Saving and loading a solver's state, which is one safetensors file in a checkpoint."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import safetensors.numpy

from paramserver.base import Floats
from paramserver.checkpoint import Checkpoint, view_metadata, write_safetensors
from paramserver.errors import BadCheckpoint
from paramserver.training import SolverOutcome

FILE = "solver.safetensors"
FIRST_POINT = "first"
"""The name of the vector from which the solver starts on its first minibatch."""


@dataclass(frozen=True, slots=True)
class SolverState:
    """Everything needed to resume a solver.

    Attributes:
        values: The result of `nodes.builtin.solvers.solver.Solver.save`; None between two minibatches.
        vectors: The solver's vectors by name, each of shape [table size].
        passes: The number of passes that the solver spent on earlier minibatches.
        found: The best objective so far.
    """

    values: Mapping[str, Any] | None
    vectors: Mapping[str, Floats]
    passes: int
    found: SolverOutcome

    def best_weights(self, table: Floats) -> Floats:
        """Return the solver's best weights so far, or ``table`` if this state does not have them.

        ``table`` has the weights on the shards, which may only be a trial point of a line search.
        """
        return self.vectors.get(
            self.values["point"]["position"] if self.values else FIRST_POINT, table
        )

    def write(self, folder: Path) -> None:
        """Write the state as one file into ``folder``, whose files become part of a checkpoint."""
        known = {
            "solver": json.dumps(self.values),
            "passes": str(self.passes),
            "found": json.dumps(self.found),
        }
        write_safetensors(folder / FILE, self.vectors, known)

    @classmethod
    def read(cls, checkpoint: Checkpoint) -> SolverState | None:
        """Read the state from a checkpoint, or return None if it holds no solver state.

        Raises:
            BadCheckpoint: The file is corrupt.
        """
        if FILE not in checkpoint.manifest.opaque:
            return None
        content = checkpoint.read(FILE)
        try:
            arrays = safetensors.numpy.load(content)
            known = view_metadata(content)
            found = SolverOutcome(*json.loads(known["found"]))
            return cls(json.loads(known["solver"]), arrays, int(known["passes"]), found)
        except (safetensors.SafetensorError, KeyError, TypeError, ValueError) as error:
            raise BadCheckpoint(f"{checkpoint.directory / FILE} is corrupt: {error}") from error
