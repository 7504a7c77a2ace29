"""The recipe of each trial, and the checks that keep the trials' scores comparable."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from nodes.builtin.data import Dataset, load_dataset
from nodes.builtin.data.schema import LATEST_READING, Reading
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.models.file import read_pretrained
from nodes.builtin.recipe.config import OPERATIONAL_SECTIONS, Recipe
from nodes.builtin.recipe.loading import load_recipe
from nodes.builtin.search.ranking import EPOCH_METRICS, check_metric, is_maximized
from nodes.builtin.search.space import Point, format_point
from nodes.errors import InvalidPoint
from nodes.run import describe_dropped_variables, flatten, restorable_keys
from paramserver.base import echo, mute_notes
from paramserver.config import COMMAND_LINE, CosineDecay, EarlyStoppingSpec
from paramserver.errors import ConfigurationError, UserError

DEFAULT_VALIDATION = 0.2
"""The share of the training rows to hold out for validation, if the recipe has no such split."""
FEATURE_KEYS = (
    *("standardize", "rescale_pixels", "image_size", "augment", "columns", "drop", "pipeline"),
    "windows_per_epoch",
)
"""The keys of ``data`` that leave the validation rows and their labels as they are."""
LOSS_KEYS = ("model.loss", "model.outputs", "train.class_weights")
"""The keys that define the validation loss."""
METRIC_KEYS = ("early_stopping.metric", "early_stopping.mode")
FIXED_KEYS = ("name", "train.max_restarts", *OPERATIONAL_SECTIONS)


def override(recipe: Recipe, flags: Mapping[str, object]) -> Recipe:
    """Return a recipe with the keys in ``flags`` replaced, ignoring environment variables."""
    return load_recipe(recipe.dump_explicit(), flags=flags, environ={}).config


def with_validation(recipe: Recipe) -> Recipe:
    """Return the recipe with validation data, which is held out from its training rows if need be.

    Raises:
        UserError: The recipe asks for no validation data.
    """
    data = recipe.data
    if data.validation or data.validation_path is not None:
        return recipe
    with mute_notes():
        if data.kind == "npz" and len(_load(recipe).validation):  # the file has its own
            return recipe
    if "validation" in data.model_fields_set:
        raise UserError(
            "data.validation: trials are ranked on validation data: set it above 0, such as 0.2"
        )
    echo(
        f"holding out {DEFAULT_VALIDATION:.0%} of the training rows to rank the trials "
        "(--set data.validation changes that)"
    )
    return override(recipe, {"data.validation": DEFAULT_VALIDATION})


def resumed_recipe(
    stored: Mapping[str, Any], sets: Sequence[str], flags: Mapping[str, object]
) -> Recipe:
    """Return the recipe of a search to resume, with the user's overrides.

    The stored cluster manager is not restored, because a journal may come from someone else.

    Raises:
        ConfigurationError: The recipe is invalid, or an override would change the trials' results.
    """
    before = load_recipe(stored, environ={}).config
    document = restorable_keys(before.dump_explicit(), flags)
    recipe = load_recipe(document, sets=sets, flags=flags).config
    old = flatten(before.dump_for_model())
    new = flatten(recipe.dump_for_model())
    for key in sorted(old.keys() | new.keys()):
        if old.get(key) != new.get(key):
            raise ConfigurationError(
                f"{key}: cannot change when resuming (it is {old.get(key)!r}): start a new search"
            )
    for warning in describe_dropped_variables(before.launch, recipe.launch):
        echo(warning)
    return recipe


def check_keys(recipe: Recipe, keys: Iterable[str], metric: str | None = None) -> None:
    """Raise `UserError` for a key whose values cannot be compared by the validation metric.

    ``metric`` defaults to the recipe's `early_stopping.metric`.
    """
    for key in keys:
        if key in ("model", "train", "data", "early_stopping"):
            raise UserError(f"--over {key}: is a whole section: name one of its keys")
        if _is_within(key, FIXED_KEYS):
            raise UserError(f"--over {key}: does not change the model: use --set for one value")
        if _is_within(key, METRIC_KEYS):
            raise UserError(f"--over {key}: all trials are ranked by one metric: use --metric")
        if _is_within(key, LOSS_KEYS) and (metric or recipe.early_stopping.metric) == "loss":
            raise UserError(
                f"--over {key}: changes the loss itself, so the trials' losses cannot be compared: "
                "for classification, add --metric accuracy"
            )
        # An autoencoder's targets are its features.
        free = ("augment",) if recipe.data.reconstruct else FEATURE_KEYS
        if key.startswith("data.") and not _is_within(key.removeprefix("data."), free):
            raise UserError(
                f"--over {key}: may change the validation rows or their labels, so the scores could "
                f"not be compared: of data, a search can vary {', '.join(free)}"
            )


def choose_pruning(recipe: Recipe, keys: Iterable[str], prune: bool | None, sampler: str) -> bool:
    """Return whether to prune trials; ``prune`` is the user's choice, if there is one.

    Raises:
        UserError: Pruning would compare losses that one of the searched ``keys`` defines.
    """
    defining = [key for key in keys if _is_within(key, LOSS_KEYS)]
    if not defining or recipe.early_stopping.metric != "loss":
        return prune if prune is not None else sampler != "grid"
    if prune:
        raise UserError(
            f"--prune: compares the trials' losses, but --over {defining[0]} changes the loss itself"
        )
    return False


def _is_within(key: str, sections: Iterable[str]) -> bool:
    return any(f"{key}.".startswith(f"{section}.") for section in sections)


def _load(recipe: Recipe, reading: Reading = LATEST_READING) -> Dataset:
    return load_dataset(recipe.data, read_pretrained(recipe.model.weights), reading=reading)


class TrialRecipes:
    """Builds the recipes of a search's trials. Loads the data, which the trials then share.

    Args:
        recipe: The recipe to vary, which must have validation data.
        workers: See `nodes.builtin.search.records.Settings`.
        metric: The metric that ranks the trials; by default the recipe's `early_stopping.metric`.
        reading: The version of the rules by which the data is read.

    Attributes:
        recipe: The recipe that the trials vary.
        dataset: The recipe's dataset.
        metric: The metric that ranks the trials.
        maximize: True if higher values of `metric` are better.
        curves_rise: True if higher values of the metric that prunes trials are better.

    Raises:
        UserError: The data is invalid, or does not define the metric.
    """

    def __init__(
        self,
        recipe: Recipe,
        workers: int,
        metric: str | None = None,
        reading: Reading = LATEST_READING,
    ) -> None:
        self.recipe = recipe
        self._workers = workers
        stopping = recipe.early_stopping
        self.metric = metric or stopping.metric
        self.curves_rise = EarlyStoppingSpec(metric=stopping.metric, mode=stopping.mode).maximizes
        self.maximize = (
            self.curves_rise if self.metric == stopping.metric else is_maximized(self.metric)
        )
        self.dataset = _load(recipe, reading)
        self._latest = _data_key(recipe), self.dataset
        if stopping.metric not in EPOCH_METRICS:
            raise UserError(
                f"early_stopping.metric: use {' or '.join(EPOCH_METRICS)}; --metric "
                f"{stopping.metric} ranks the trials by another metric"
            )
        for name in dict.fromkeys((stopping.metric, self.metric)):
            check_metric(name, self.dataset)

    def build(self, point: Point) -> tuple[Recipe, Dataset]:
        """Return the recipe and the dataset for a point of the search space.

        In BSP the recipe fixes the number of microbatches, so that it gives the same model on any
        number of peers.

        Raises:
            InvalidPoint: The recipe is invalid, does not fit its data, or has other validation rows.
        """
        try:
            recipe = override(self.recipe, point)
            dataset = self._dataset_of(recipe)
            recipe = override(recipe, self._stretched_schedule(recipe, dataset, point))
            workers = min(self._workers, recipe.train.batch_size)
            table = RecipeTask(recipe, dataset).spec(recipe.name, workers, None).table
            if recipe.consistency == "bsp":
                recipe = override(recipe, {"train.microbatches": table.microbatches})
        except UserError as error:
            reason = str(error).splitlines()[0].removeprefix(f"{COMMAND_LINE}: ")
            reason = reason.removeprefix("recipe: ")
            raise InvalidPoint(f"with {format_point(point)}: {reason}") from None
        return recipe, dataset

    def _dataset_of(self, recipe: Recipe) -> Dataset:
        key = _data_key(recipe)
        if key == _data_key(self.recipe):
            return self.dataset
        if key != self._latest[0]:
            with mute_notes():
                dataset = _load(recipe, self.dataset.schema.reading)
            if not np.array_equal(dataset.validation.labels(), self.dataset.validation.labels()):
                raise UserError(
                    "the validation rows are not those of the recipe, so the scores could not be "
                    "compared: give them in a file, as data.validation_path"
                )
            self._latest = key, dataset
        return self._latest[1]

    def _stretched_schedule(self, recipe: Recipe, dataset: Dataset, point: Point) -> dict[str, int]:
        """Return an override that scales a cosine schedule to the number of steps of this trial.

        Otherwise the recipe's own epochs and batch size would have an advantage.
        """
        key = "train.learning_rate.steps"
        rate = recipe.train.learning_rate
        if not isinstance(rate, CosineDecay) or _is_within(key, point):
            return {}
        ratio = _count_steps(recipe, dataset) / _count_steps(self.recipe, self.dataset)
        return {key: max(round(rate.steps * ratio), 1)}


def _count_steps(recipe: Recipe, dataset: Dataset) -> int:
    train = recipe.scheduled_train
    return train.epochs * train.updates_per_epoch(dataset.examples)


def _data_key(recipe: Recipe) -> str:
    """Return a string that is equal for all recipes that can share one prepared dataset."""
    data = recipe.data.model_dump(mode="json", exclude={"augment"})
    return json.dumps([data, str(recipe.model.weights)])
