"""What a script's first call of ``prepare`` tells the driver, which never imports the script."""

from __future__ import annotations

import textwrap
from collections.abc import Callable
from itertools import zip_longest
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
from paramserver.operating_system import find_gpus

ROW_SLICES = 8
ADD_PREPARE = (
    "add `run = paramserver.torch.prepare(model, optimizer)` before the training loop, and loop over "
    "`run.steps(loader)` (or use paramserver.jax, .transformers, .accelerate or .lightning)"
)
"""The advice for a script that never joins its run."""

MAX_NAME_CHARS = 500
MAX_REASON_CHARS = 300
"""How much of a framework's error is quoted."""
MAX_MODULES = 5000
MAX_NAMED_FILES = 5
"""The most differing files that one message names."""

Name = Annotated[str, Field(max_length=MAX_NAME_CHARS)]


def explain_idle_gpu(framework: str, start_gpu: Callable[[], object]) -> str:
    """Return the `Description.idle_gpu` of a worker that computes on its CPU, or "" if it has no GPU.

    Args:
        framework: The framework's name.
        start_gpu: Initializes the framework's GPU, or raises an error that says why it cannot.
    """
    variable, gpus = find_gpus()
    if not gpus:
        return ""
    try:
        start_gpu()
    except (AssertionError, RuntimeError) as error:  # PyTorch's build for the CPU raises the first
        reason = textwrap.shorten(str(error), MAX_REASON_CHARS, placeholder=" ...")
        return (
            f'{framework} says "{reason}". Install a build of {framework} for that GPU and driver'
        )
    return (
        f"the script has left its model there. Move it to the GPU, or hide that with {variable}=''"
    )


class Digest(FrozenModel):
    """The ``hash`` of a file or an argument, and the ``label`` by which a message names it."""

    label: Name
    hash: Name


class ScriptIdentity(FrozenModel):
    """Hashes of a worker's code and arguments, which the driver compares with those of the run.

    They do not depend on where the machine keeps the files.

    Attributes:
        modules: The script and the user's modules that it has imported, by module name.
        arguments: The script's arguments.
        versions: The version of each framework that it has imported.
    """

    modules: dict[Name, Digest] = Field(default_factory=dict, max_length=MAX_MODULES)
    arguments: list[Digest] = Field(default_factory=list)
    versions: dict[Name, Name] = Field(default_factory=dict)

    def differences(self, expected: ScriptIdentity) -> list[str]:
        """Describe how the code and the arguments differ from the run's, each with its remedy.

        A module that only one side has imported does not count, because imports may be conditional.
        """
        findings = []
        files = [
            module.label
            for name, module in self.modules.items()
            if name in expected.modules and module.hash != expected.modules[name].hash
        ]
        if files:
            more = " and more" if len(files) > MAX_NAMED_FILES else ""
            findings.append(
                f"the run has started with another version of {', '.join(files[:MAX_NAMED_FILES])}"
                f"{more} (give this machine that version or undo the edit; to train with new code, "
                "stop the run and resume it)"
            )
        for number, (own, other) in enumerate(zip_longest(self.arguments, expected.arguments), 1):
            if own != other:
                label = (own or other).label
                argument = f"argument {number} ({label})" if label else f"argument {number}"
                findings.append(
                    f"{argument} {'differs' if own else 'is missing'} (pass the run's arguments, and "
                    "use environment variables for the settings of one machine)"
                )
                break
        return findings


class Description(FrozenModel):
    """What the driver must know about a script before it can start the run.

    Attributes:
        framework: "torch" or "jax".
        device: The display name of the worker's device.
        kind: Identifies the devices that compute bit-identical results.
        idle_gpu: If the worker has a GPU but computes on its CPU, the reason and the remedy.
        parameters: The number of trainable parameters.
        microbatches: The number of microbatches per step. None lets the run choose it.
        uses_batch_statistics: True if a step's result depends on how the step is split into
            microbatches, as with batch normalization.
        rows: The sparse tables by name. `sparse_tables` adds their seeds.
        row_slices: The number of slices into which the sparse tables are split.
        identity: The worker's code and arguments. The worker's group adds it.
    """

    framework: Name
    device: Name = ""
    kind: Name = ""
    idle_gpu: Name = ""
    parameters: Annotated[int, Field(ge=0, le=1 << 53)] = 0
    microbatches: Annotated[int, Field(gt=0, le=MAX_MICROBATCHES)] | None = None
    uses_batch_statistics: bool = False
    rows: dict[SparseTableName, RowsSpec] = Field(
        default_factory=dict, max_length=MAX_SPARSE_TABLES
    )
    row_slices: Annotated[int, Field(gt=0, le=MAX_SLICES)] = ROW_SLICES
    identity: ScriptIdentity = ScriptIdentity()

    def sparse_tables(self, seed: int) -> dict[str, RowsSpec]:
        """Return the specifications of the sparse tables, each with a seed of its own.

        With a shared seed, two tables would start with equal rows, and training might never separate
        them.
        """
        return {
            name: rows.model_copy(update={"seed": xxh32_intdigest(f"{seed} {name}".encode())})
            for name, rows in self.rows.items()
        }
