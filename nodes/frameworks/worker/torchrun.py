"""Refuses a rank of ``torchrun``, and recognizes the failure of a script that still expects to be one.

Only an exception that has already ended the script is examined. A script may therefore keep code for
``torchrun`` that it does not execute.
"""

from __future__ import annotations

import os
import re
import traceback

from paramserver.errors import UserError

VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
MODULES = ("torch.distributed.distributed_c10d", "torch.nn.parallel.distributed")
"""The modules of PyTorch that create a process group, or need one."""
ADVICE = (
    "let it run as one process, without init_process_group, DistributedDataParallel and "
    "DistributedSampler; there, add `run = paramserver.torch.prepare(model, optimizer)`, loop over "
    "`run.steps(loader)`, and write `run.is_main` for `rank == 0`"
)


def launched_ranks() -> int:
    """Return the number of ranks that ``torchrun`` or a launcher like it has started; 1 without one."""
    size = os.environ.get("WORLD_SIZE", "")
    is_rank = "RANK" in os.environ or "LOCAL_RANK" in os.environ
    return int(size) if is_rank and size.isdecimal() else 1


def refuse_ranks(ranks: int, origin: str) -> None:
    """Raise `UserError` for several ranks, of which each would be the main worker of its own run."""
    if ranks > 1:
        raise UserError(
            f"this process is one of {ranks} ranks of {origin}, which would each train a copy: "
            "start the script with `paramserver run`, or keep its old loop for that launcher"
        )


def explain_torchrun(error: BaseException) -> str | None:
    """Return what to change if ``error`` comes from the lack of ``torchrun``, and otherwise None."""
    if (variable := _missing_variable(error)) is not None:
        return f"the script expects torchrun to set {variable}: {ADVICE}"
    frames = traceback.walk_tb(error.__traceback__)
    if any(frame.f_globals.get("__name__") in MODULES for frame, _ in frames):
        return f"the script expects the process group of torchrun: {ADVICE}"
    return None


def _missing_variable(error: BaseException) -> str | None:
    """Return the variable of ``torchrun`` whose absence has caused ``error``, if there is one."""
    if isinstance(error, KeyError):
        # A column of a table may be called RANK too, so the mapping must be `os.environ`.
        frames = traceback.walk_tb(error.__traceback__)
        in_environ = any(frame.f_globals.get("__name__") == "os" for frame, _ in frames)
        evidence = str(error) if in_environ else ""
    elif isinstance(error, AssertionError) or "NoneType" in str(error):
        # As in `int(os.getenv("RANK"))`, where only the traceback names the variable.
        evidence = "".join(traceback.format_tb(error.__traceback__, limit=-1))
    else:
        return None
    for name in re.findall(r"""["'](\w+)["']""", evidence):
        if name in VARIABLES and name not in os.environ:
            return str(name)
    return None
