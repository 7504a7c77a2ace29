"""What a solver cannot do with a run's model and data, and what may surprise the run's owner."""

from __future__ import annotations

from nodes.data import Dataset
from nodes.models import Model
from nodes.recipe.config import MAX_BATCH_SIZE, Recipe
from paramserver.errors import ConfigurationError
from paramserver.spec.table import Hyperparameters

SMALL = 1000
"""A model of some size fits so few examples at once, whatever the others are."""


def check_solver(recipe: Recipe, model: Model, dataset: Dataset) -> list[str]:
    """Return a line for each thing that the owner of a run with a solver should know.

    Raises:
        ConfigurationError: the solver would not work, or make no step.
    """
    train, examples = recipe.train, dataset.examples
    if model.state or model.is_stochastic:
        raise ConfigurationError(
            "train.solver: it needs the same loss for the same weights, which batch_norm and layers "
            "that draw random numbers do not give: leave them out, or train.solver"
        )
    whole = train.batch_size >= examples
    key, passes = ("epochs", train.epochs) if whole else ("local_steps", train.local_steps)
    if passes < 2:
        raise ConfigurationError(
            f"train.{key}: the first pass of a solver only measures the loss: set 2 or more"
        )
    if whole and recipe.early_stopping.patience is not None:
        raise ConfigurationError(
            "early_stopping.patience: a solver is validated after each minibatch, and all data are one "
            "here: set a smaller train.batch_size, or leave patience out"
        )
    notes = []
    if train.batch_size < min(examples, SMALL):
        notes.append(
            f"train.batch_size = {train.batch_size} is an optimizer's: a solver learns so few examples "
            f"by heart, and forgets the others: set {min(examples, MAX_BATCH_SIZE)}"
        )
    keys = ("optimizer", *Hyperparameters.model_fields)
    ignored = [f"train.{key}" for key in keys if key in train.model_fields_set]
    if ignored:
        notes.append(f"a solver takes the place of the optimizer, and ignores {', '.join(ignored)}")
    return notes
