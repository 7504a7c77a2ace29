"""How messages refer to a run's settings, which are keys in a recipe and arguments in a script."""

from __future__ import annotations

from paramserver.config.spec.run import RunSpec


def microbatches_setting(spec: RunSpec, count: int | None = None) -> str:
    """Return the name of the setting for the microbatches per step, with a value if given."""
    if not spec.runs_script:
        return "train.microbatches" if count is None else f"train.microbatches = {count}"
    if count is None:
        return "the `microbatches=` argument or `--microbatches`"
    return f"`microbatches={count}` or `--microbatches {count}`"


def learning_rate_setting(spec: RunSpec, *, pretraining: bool = False) -> str:
    """Return the name of the setting for the learning rate."""
    if spec.runs_script:
        return "the optimizer's learning rate"
    return "pretrain.learning_rate" if pretraining else "train.learning_rate"


def clipping_advice(spec: RunSpec) -> str:
    """Return how to turn on gradient clipping, as an imperative."""
    return "clip the gradient's norm" if spec.runs_script else "set train.clip_norm"


def worker_command(spec: RunSpec) -> str:
    """Return the command that starts a worker for the run."""
    return "paramserver worker" + (" --join ADDRESS script.py" if spec.runs_script else "")
