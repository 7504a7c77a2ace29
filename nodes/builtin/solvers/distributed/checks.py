"""Validate a recipe that uses ``train.solver`` against its model and data."""

from __future__ import annotations

from nodes.builtin.data import Dataset
from nodes.builtin.models import Model
from nodes.builtin.recipe.config import MAX_BATCH_SIZE, Recipe
from paramserver.base import join_first
from paramserver.config import Hyperparameters
from paramserver.errors import ConfigurationError

MIN_SOLVER_BATCH = 1000
"""The batch size below which the user is warned that a solver would overfit each minibatch."""


def check_solver(recipe: Recipe, model: Model, dataset: Dataset) -> list[str]:
    """Return warnings about a recipe's solver settings.

    Raises:
        ConfigurationError: The solver cannot work with this model, or would take no step.
    """
    train = recipe.train
    examples = dataset.examples
    if model.uses_batch_statistics or model.is_stochastic:
        raise ConfigurationError(
            "train.solver: needs a deterministic loss, which batch_norm and stochastic layers "
            "such as dropout do not give: remove them, or remove train.solver"
        )
    if model.state:
        frozen = [one.name for one in model.vertices if one.frozen and one.layer.weights]
        raise ConfigurationError(
            f"train.solver: does not support frozen layers ({join_first(frozen)}): unfreeze them, "
            "or remove train.solver"
        )
    full_batch = train.batch_size >= examples
    key, passes = (
        ("epochs", train.epochs) if full_batch else ("local_steps", train.first_local_steps)
    )
    if passes < 2:
        raise ConfigurationError(
            f"train.{key}: the first pass of a solver only measures the loss: set 2 or more"
        )
    if full_batch and recipe.early_stopping.patience is not None:
        raise ConfigurationError(
            "early_stopping.patience: a solver is validated after each minibatch, but this run is "
            "full-batch: set a smaller train.batch_size, or leave patience out"
        )
    notes = []
    if train.batch_size < min(examples, MIN_SOLVER_BATCH):
        notes.append(
            f"train.batch_size = {train.batch_size} is too small for a solver, which would "
            f"overfit each minibatch: set {min(examples, MAX_BATCH_SIZE)}"
        )
    keys = ("optimizer", *Hyperparameters.model_fields)
    ignored = [f"train.{key}" for key in keys if key in train.model_fields_set]
    if ignored:
        notes.append(f"a solver replaces the optimizer, and ignores {', '.join(ignored)}")
    return notes
