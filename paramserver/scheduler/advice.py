"""The names by which hints and error messages refer to a run's settings."""

from __future__ import annotations


def microbatches_option(count: int | None = None) -> str:
    """Return how the user sets a script's microbatches per step, with the value ``count`` if given."""
    if count is None:
        return "the `microbatches=` argument or `--microbatches`"
    return f"`microbatches={count}` or `--microbatches {count}`"


def learning_rate_key(*, pretraining: bool) -> str:
    """Return the recipe's key for the learning rate of pretraining, or of the whole model."""
    return "pretrain.learning_rate" if pretraining else "train.learning_rate"
