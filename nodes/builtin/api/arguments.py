"""Turns the arguments of the Python API into a recipe, and its in-memory data into files."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.readers.in_memory import (
    InMemoryData,
    is_batched,
    is_frame,
    is_spark_frame,
    is_stream,
)
from nodes.builtin.data.schema import Schema
from nodes.builtin.data.sources import save_in_memory
from nodes.builtin.models.config import ModelConfig
from nodes.builtin.recipe.config import Recipe, TrainConfig
from nodes.builtin.recipe.loading import load_recipe, recipe_name
from nodes.errors import DataError
from nodes.run import ARRAYS_FILE, PEER_KEYS, SAVED_DATA_FILES, expand_ranges, without_counts
from paramserver.base import did_you_mean
from paramserver.config import COMMAND_LINE, list_keys, merge_flags, section_at
from paramserver.errors import ConfigurationError, UserError

RecipeSource = str | Path | Mapping[str, object] | Recipe

SHORTHANDS = {
    "label": "data.label",
    "sample_weight": "data.sample_weight",
    "device": "device.select",
    **PEER_KEYS,
}


def sort_sources(
    caller: str, recipe: RecipeSource | InMemoryData | None, data: InMemoryData | None
) -> tuple[RecipeSource | None, InMemoryData | None]:
    """Work out whether the user passed a recipe, in-memory data or both, and return (recipe, data).

    The first argument of an API function such as `paramserver.train` may be either. ``caller`` is that
    function's name, for error messages.

    Raises:
        UserError: There is neither, the data is given twice, or a type is wrong.
    """
    is_tabular = is_stream(recipe) or (is_frame(recipe) and not isinstance(recipe, Mapping))
    batched = is_batched(recipe) and not isinstance(recipe, Recipe)
    if is_tabular or batched or isinstance(recipe, Dataset | list | tuple):
        if data is not None:
            raise UserError(f"{caller}: data was passed both positionally and as data=")
        data = cast(InMemoryData, recipe)
        recipe = None
    if recipe is None and data is None:
        raise UserError(f"{caller}: give a recipe, a file of data, or data=(x, y)")
    if not isinstance(recipe, str | Path | Mapping | Recipe | None):
        raise UserError(
            f"{caller}: expected a recipe (name, path or dict) or data "
            "(a data frame, (x, y) or Dataset), "
            f"not {type(recipe).__name__}"
        )
    if is_spark_frame(data):
        from nodes.builtin.data.readers.tabular.spark import stream_frame  # slow to import

        data = stream_frame(data)
    return recipe, data


def keyword_flags(
    caller: str,
    overrides: Mapping[str, object],
    own: Iterable[str] | None,
    keys: Mapping[str, object],
) -> dict[str, object]:
    """Return the recipe keys for the extra keyword arguments of the function ``caller``.

    ``own`` lists the keyword arguments that the function itself declares. They are included in the
    suggestions for a misspelled argument. ``keys`` has the recipe keys that those arguments set.

    Raises:
        UserError: An argument is not a key, or two arguments give one key different values.
    """
    flags = [(_dotted_key(given, caller, own or ()), value) for given, value in overrides.items()]
    return expand_ranges(merge_flags([*keys.items(), *flags]))


def source_name(recipe: RecipeSource | None) -> str:
    """Return the name after which a recipe's runs are named.

    ``recipe`` is None if the user passed only in-memory data, which gets a default name.
    """
    if recipe is None:
        return Path(ARRAYS_FILE).stem
    if isinstance(recipe, Recipe):
        return recipe.name
    if isinstance(recipe, Mapping):
        return str(recipe.get("name", "recipe"))
    return recipe_name(recipe)


def _dotted_key(given: str, caller: str, own: Iterable[str]) -> str:
    """Return the recipe key for a keyword argument; raise `ConfigurationError` if there is none."""
    if given in SHORTHANDS:
        return SHORTHANDS[given]
    if given in TrainConfig.model_fields and given not in Recipe.model_fields:
        return f"train.{given}"
    key = given.replace("__", ".")
    section = section_at(Recipe, tuple(key.split(".")[:-1]))
    last = key.rpartition(".")[2]
    if section is None or last in section.model_fields:
        return key
    words = [one.replace(".", "__") for one in list_keys(Recipe)]
    known = [*SHORTHANDS, *TrainConfig.model_fields, *own, *words]
    raise ConfigurationError(f"{caller}: no argument {given}{did_you_mean(given, known)}")


@dataclass
class RecipeArguments:
    """The arguments of a function of the Python API that together describe a recipe.

    Attributes:
        caller: The function's name, for error messages.
        recipe: The recipe, as `sort_sources` returned it.
        data: The in-memory data, as `sort_sources` returned it.
        model: A model that replaces the recipe's.
        flags: The values of the other arguments, by recipe key.
    """

    caller: str
    recipe: RecipeSource | None
    data: InMemoryData | None
    model: ModelConfig | None
    flags: Mapping[str, object]

    @contextlib.contextmanager
    def open(
        self, directory: Path, track: Callable[[Path], None]
    ) -> Iterator[tuple[Recipe, Schema | None]]:
        """Yield the recipe, and the schema of the data if that is a `Dataset`.

        In-memory data is first written to ``directory``, and ``track`` is called with each file. Data
        errors inside the context do not show those files' paths.
        """
        recipe = self.recipe
        data = self.data
        flags = self.flags
        if isinstance(recipe, Recipe):
            recipe = _as_document(recipe, flags)
        weights = flags.get("data.sample_weight")
        if isinstance(weights, str | int):  # a column, as opposed to an array
            weights = None
        if data is None:
            assert recipe is not None  # checked by `sort_sources`
            yield self._load(recipe, flags), None
            return
        paths = [(directory / name).absolute() for name in SAVED_DATA_FILES]
        try:
            keys = save_in_memory(data, directory.absolute(), weights)
            if weights is not None:
                flags = {key: value for key, value in flags.items() if key != "data.sample_weight"}
            files = [Path(str(keys[key])) for key in ("data.path", "data.test_path") if key in keys]
            for path in files:
                track(path)
            flags = merge_flags([*flags.items(), *keys.items()])
            loaded = self._load(recipe if recipe is not None else files[0], flags)
            schema: Schema | None = None
            replaced_keys: list[str] = []  # these files of the recipe must not be read
            if isinstance(data, Dataset):
                schema = data.schema
                replaced_keys = ["test_path", "validation_path"]
            elif (
                keys["data.source"] == "npz" and not is_batched(data) and len(cast(Sized, data)) > 2
            ):
                replaced_keys = ["test_path"]
            own = loaded.data.model_copy(update=dict.fromkeys(replaced_keys))
            yield loaded.model_copy(update={"data": own}), schema
        except DataError as error:
            message = str(error)
            for path in paths:
                message = message.replace(str(path), path.stem)
            raise DataError(message) from None

    def _load(self, source: str | Path | Mapping[str, Any], flags: Mapping[str, object]) -> Recipe:
        try:
            return load_recipe(source, flags=flags, model=self.model).config
        except ConfigurationError as error:
            text = re.sub(rf"(?m)^{COMMAND_LINE}: ", f"{self.caller}: ", str(error))
            raise ConfigurationError(text, lines=text.splitlines()) from None


def _as_document(recipe: Recipe, flags: Mapping[str, object]) -> dict[str, object]:
    """Convert a recipe to a dict, without the peer counts that the options in ``flags`` override."""
    document = recipe.dump_explicit()
    if "cluster" in document:
        document["cluster"] = without_counts(document["cluster"], flags)
    return document
