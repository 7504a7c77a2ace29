"""The names by which error messages refer to a run's settings.

The same setting is a key in a recipe, but an argument or an option in a script.
"""

from __future__ import annotations

from paramserver.config import RunSpec


def microbatches_setting(spec: RunSpec, count: int | None = None) -> str:
    """Return how the user sets the microbatches per step, for use in a hint or an error message.

    The text is a recipe's key or a script's option, and includes the value ``count`` if given.
    """
    if not spec.runs_script:
        return "train.microbatches" if count is None else f"train.microbatches = {count}"
    if count is None:
        return "the `microbatches=` argument or `--microbatches`"
    return f"`microbatches={count}` or `--microbatches {count}`"


def learning_rate_setting(spec: RunSpec, *, pretraining: bool = False) -> str:
    """Return how the user sets this run's learning rate, for use in a hint or an error message."""
    if spec.runs_script:
        return "the optimizer's learning rate"
    return "pretrain.learning_rate" if pretraining else "train.learning_rate"


def clipping_advice(spec: RunSpec) -> str:
    """Return the advice to turn on gradient clipping, such as "set train.clip_norm"."""
    return "clip the gradient's norm" if spec.runs_script else "set train.clip_norm"


def worker_command(spec: RunSpec) -> str:
    """Return the command that starts a worker for the run."""
    return "paramserver worker" + (" --join ADDRESS script.py" if spec.runs_script else "")
