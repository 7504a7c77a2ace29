"""Loading of recipes (bundled, file or dict), with environment and command-line overrides."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import resources
from pathlib import Path
from typing import Any

from nodes.builtin.data.config import (
    PATH_KEYS,
    TABULAR_FORMATS,
    UNSUPPORTED_SUFFIXES,
    dataset_name,
    infer_source,
)
from nodes.builtin.data.paths import exists, is_pattern, pattern_root
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.models.config import ModelConfig
from nodes.builtin.models.file import MODEL_FILE, read_pretrained
from nodes.builtin.recipe.config import Recipe, TrainConfig
from nodes.run import (
    RECIPE_FILE,
    RECIPE_HEADER,
    check_protected_keys,
    make_absolute,
    parse_path,
    sanitize_name,
)
from paramserver.base import decode_text, did_you_mean, open_file
from paramserver.checkpoint import ObjectUrl
from paramserver.config import (
    COMMAND_LINE,
    DEFAULT,
    LoadedConfig,
    load,
    parse_document,
    read_document,
    to_toml,
)
from paramserver.errors import ConfigurationError

ENV_ALIASES = {"PARAMSERVER_DATA": "data.root"}
SUFFIXES = (".toml", ".json")
METHOD_KEYS = ("consistency", "mode", "train.optimizer", "train.solver")
"""The keys on which it depends whether other keys are used."""


def bundled_recipes() -> tuple[str, ...]:
    """Return the sorted names of the recipes that are bundled with the package."""
    directory = resources.files("nodes.builtin.recipe") / "bundled"
    names = (entry.name for entry in directory.iterdir())
    return tuple(sorted(name.removesuffix(".toml") for name in names if name.endswith(".toml")))


def bundled_recipe_text(name: str) -> str:
    """Return the TOML text of a bundled recipe. Its first line is a one-line description."""
    return (resources.files("nodes.builtin.recipe") / "bundled" / f"{name}.toml").read_text("utf-8")


def load_recipe(
    recipe: str | Path | Mapping[str, object],
    *,
    sets: Sequence[str] = (),
    flags: Mapping[str, object] | None = None,
    peer_file: Path | None = None,
    environ: Mapping[str, str] | None = None,
    model: ModelConfig | None = None,
    data_only: bool = False,
    resumed: Recipe | None = None,
) -> LoadedConfig[Recipe]:
    """Load and validate a recipe.

    The command line overrides the environment, which overrides the recipe. Paths are made absolute
    against the current directory, so that they can be stored. For a data file, or a recipe
    without a `model` section, the missing keys are inferred from the data: see
    `nodes.builtin.recipe.auto`.

    Args:
        recipe: A bundled recipe's name, the path of a TOML or JSON recipe, the path of a data file
            or image directory, or a dict with a recipe's structure.
        sets: Overrides of the form `key=value`, as given to `--set`.
        flags: Typed overrides by dotted key. None values are ignored.
        peer_file: The peers' configuration file, which ranks between the recipe and the environment.
        environ: The environment variables; `os.environ` by default.
        model: A model that replaces the recipe's.
        data_only: Infer only the label and the task, which needs no pass over the data. A missing
            model is then a placeholder.
        resumed: The recipe of the run that this one restarts. That run keeps its mode, local steps and
            compression unless the recipe names them, since its release may have had other defaults.

    Returns:
        The recipe, and the source of each key's value.

    Raises:
        ConfigurationError: The recipe is missing or invalid. The message has one line per error.
        DataError: The data to infer keys from cannot be read.
    """
    flags = dict(flags or {})
    # Each override, whether a text of `--set` or a flag, is mapped to the key that it sets.
    keys = {text: text.partition("=")[0].strip() for text in sets}
    keys |= {key: key for key, value in flags.items() if value is not None}
    if isinstance(recipe, Mapping):
        name = "recipe"
        document = dict[str, Any](recipe)
        stem = "recipe"
    else:
        name, document, stem = _resolve(str(recipe), is_data="data.source" in keys.values())
    as_read = dict(document)
    model_override = {"model": model.model_dump(mode="json")} if model is not None else {}
    if "model" in document:
        document |= model_override

    layers = partial(
        load, Recipe, name=name, peer_file=peer_file, environ=environ, aliases=ENV_ALIASES
    )
    if resumed is not None and resumed.mode == "gradient":  # the default may be another mode
        document = {"mode": resumed.mode, **document}
    # An override of one layer, such as `model.layers.1.frozen`, must wait until there are layers.
    sets_layers = "model" in keys.values() or "model.layers" in keys.values()
    late: dict[str, str] = {}
    if "model" not in document and model is None and not sets_layers:
        late = {one: key for one, key in keys.items() if key.startswith("model.layers.")}

    def without_model() -> LoadedConfig[Recipe]:
        """Load the keys that are known so far, with a placeholder for a model that is inferred."""
        return layers(
            document={"name": stem, "model": {"layers": [{}]}, **document, **model_override},
            sets=[text for text in sets if text not in late],
            flags={key: value for key, value in flags.items() if key not in late},
        )

    preliminary = without_model()
    if preliminary.config.data.needs_listing:
        from nodes.builtin.data.remote.mirror import local_sources  # slow to import

        with local_sources(preliminary.config.data) as local:
            document["data"] = {**document.get("data", {}), "source": local.kind}
        preliminary = without_model()
    base = read_pretrained(_with_model_file(preliminary.config.model).weights)
    if base is not None:
        document["data"] = _inherited_keys(base, preliminary) | dict(document.get("data", {}))
        preliminary = without_model()
    if "model" not in document:
        given = _given_keys(preliminary, name) | set(late.values())
        inferred = _infer_sections(
            preliminary.config,
            given,
            base,
            data_only=data_only,
            own_model=model is not None,
        )
        for section in inferred:
            inferred[section] |= document.get(section, {})
        others = {key: document[key] for key in document if key not in inferred}
        document = {**inferred, **others, **model_override}
    if resumed is not None and resumed.mode == preliminary.config.mode == "delta":
        kept = resumed.train.model_dump(include={"local_steps", "compression"})
        document["train"] = kept | document.get("train", {})
    loaded = layers(document={"name": stem, **document}, sets=sets, flags=flags)
    if not isinstance(recipe, Mapping):
        check_protected_keys(loaded, name)
    is_own_file = not isinstance(recipe, Mapping) and str(recipe) not in bundled_recipes()
    if not data_only:  # or else the optimizer has not been inferred
        refuse_unused_keys(
            loaded, name, _written_keys(as_read, loaded, name) if is_own_file else ()
        )
    if not data_only and resumed is None:
        _refuse_idle_optimizer(loaded)
    config, provenance = loaded
    if provenance["consistency"] == DEFAULT and config.consistency == "asp":
        cause = "train.local_steps" if provenance["mode"] == DEFAULT else "mode"
        provenance["consistency"] = provenance[cause]
    if "name" not in document:
        provenance["name"] = DEFAULT
    config = with_absolute_paths(config)
    if resumed is not None:
        config = _with_same_weights(config, resumed)
    return LoadedConfig(config, provenance)


def _given_keys(loaded: LoadedConfig[Recipe], name: str) -> set[str]:
    """Return the keys that the user has set, for a recipe ``name`` that has a placeholder model."""
    given = set()
    for key, source in loaded.provenance.items():
        is_placeholder = source == name and key.startswith("model.")
        if source != DEFAULT and not is_placeholder:
            given.add(key)
    return given


def _infer_sections(
    recipe: Recipe,
    given: set[str],
    base: Pretrained | None,
    *,
    data_only: bool,
    own_model: bool,
) -> dict[str, Any]:
    """Infer a recipe's missing keys from its data.

    `load_recipe` describes ``data_only``, and `infer_recipe` the other arguments.
    """
    from nodes.builtin.recipe.auto import infer_recipe, infer_task  # slow to import

    known = with_absolute_paths(recipe)
    inferred: dict[str, Any]
    if data_only:
        inferred = {"data": infer_task(known.data, given)[0], "model": {"layers": [{}]}}
    else:
        inferred = infer_recipe(known, given, base, own_model=own_model)
    if known.train.solver is not None:
        inferred["train"] = {}  # the inferred keys apply only to optimizers
    return inferred


def _with_same_weights(recipe: Recipe, resumed: Recipe) -> Recipe:
    """Return ``recipe`` with the `model.weights` file of ``resumed``, if it names that file's folder.

    Unlike `_with_model_file`, this works even if the folder has been deleted.
    """
    weights = resumed.model.weights
    if weights is None or weights.parent != recipe.model.weights:
        return recipe
    return recipe.model_copy(update={"model": recipe.model.model_copy(update={"weights": weights})})


def _inherited_keys(base: Pretrained, loaded: LoadedConfig[Recipe]) -> dict[str, Any]:
    """Return the `data` keys that a recipe inherits from the model that it fine-tunes.

    Raises:
        ConfigurationError: That model was trained on a query, and the recipe has none. A model file
            may come from anyone, so nothing in it is run unless the user asks for it.
    """
    data = loaded.config.data
    query = base.keys["sql"] if base.keys else None
    if query and data.sql is None and data.kind in TABULAR_FORMATS:
        raise ConfigurationError(
            "model.weights: was trained on the result of a query, which is never run implicitly: add "
            f"--set {shlex.quote('data.sql=' + ' '.join(str(query).split()))}, or "
            "--set 'data.sql=FROM data' if the data is already its result"
        )
    given = (key for key, source in loaded.provenance.items() if source != DEFAULT)
    return base.defaults(data, (key.split(".")[1] for key in given if key.startswith("data.")))


def refuse_unused_keys(
    loaded: LoadedConfig[Recipe], name: str, written: Collection[str] = ()
) -> None:
    """Raise ConfigurationError if the user has set one of the `Recipe.unused_keys`.

    Overrides always count. A key of the recipe ``name`` does not, because an override such as
    ``--optimizer adam`` may have made it idle, unless it is among the ``written`` ones. A value of zero
    asks for nothing.
    """
    faults = [
        _fault(source, key, reason)
        for key, reason in loaded.config.unused_keys().items()
        if (source := _source_of(key, loaded.provenance)) not in (name, DEFAULT) or key in written
        if key != "train.momentum" or loaded.config.train.momentum
    ]
    if faults:
        raise ConfigurationError("\n".join(faults), lines=faults)


def _refuse_idle_optimizer(loaded: LoadedConfig[Recipe]) -> None:
    """Raise ConfigurationError if a new run would reset its optimizer after each step."""
    recipe = loaded.config
    train = recipe.train
    is_reset = recipe.mode == "delta" and recipe.consistency == "bsp"
    if is_reset and train.local_steps == 1 and train.optimizer != "sgd":
        key = "train.local_steps"
        reason = (
            f"must be more than 1 with {train.optimizer}, because BSP resets the workers' optimizer "
            "after every push"
        )
        raise ConfigurationError(_fault(loaded.provenance[key], key, reason))


def _fault(source: str, key: str, reason: str) -> str:
    return f"--set {key}: {reason}" if source == COMMAND_LINE else f"{source}: {key}: {reason}"


def _source_of(key: str, provenance: Mapping[str, str]) -> str:
    """Return where a key was set. For a mapping, such as a schedule, that is where a part of it was."""
    sources = (source for one, source in provenance.items() if f"{one}.".startswith(f"{key}."))
    return next((source for source in sources if source != DEFAULT), DEFAULT)


def _written_keys(
    document: Mapping[str, Any], loaded: LoadedConfig[Recipe], name: str
) -> list[str]:
    """Return the keys of the user's own recipe file ``name`` that it must answer for by itself.

    There are none if an override has changed how the run trains. A key with its default value does not
    count either, so that a complete listing of a recipe is valid.
    """
    if any(loaded.provenance[key] not in (name, DEFAULT) for key in METHOD_KEYS):
        return []
    sections = (("", document, Recipe), ("train.", document.get("train", {}), TrainConfig))
    return [
        prefix + key
        for prefix, values, section in sections
        for key, value in values.items()
        if value != section.model_fields[key].default
    ]


def _resolve(recipe: str, *, is_data: bool = False) -> tuple[str, dict[str, Any], str]:
    """Return a recipe's label for error messages, its contents, and its default name.

    With `is_data`, a file that does not parse as a recipe is treated as data, whatever its suffix.
    """
    path = parse_path(recipe)
    if recipe in bundled_recipes():
        name = f"{recipe}.toml"
        return name, parse_document(bundled_recipe_text(recipe).encode(), name), recipe
    if is_data_path(path):
        if (path / RECIPE_FILE).is_file():
            _reject_run_directory(path)
        data = {"path": str(path)}
        if path.is_dir():
            data["source"] = infer_source(path) or "images"
        return str(path), {"data": data}, sanitize_name(dataset_name(path))
    if path.suffix.lower() in UNSUPPORTED_SUFFIXES and path.is_file():
        raise ConfigurationError(f"{path}: {UNSUPPORTED_SUFFIXES[path.suffix.lower()]}")
    if path.suffix.lower() in SUFFIXES or "/" in recipe or path.exists():
        return str(path), _read(path, is_data=is_data), sanitize_name(path.stem)
    names = bundled_recipes()
    raise ConfigurationError(
        f"unknown recipe {recipe!r}{did_you_mean(recipe, names)}: use {', '.join(names)}, or the path "
        "of a .toml or .json file"
    )


def _read(path: Path, *, is_data: bool) -> dict[str, Any]:
    """Parse a recipe file; with `is_data`, fall back to a recipe that reads the file as data."""
    try:
        return read_document(path)
    except ConfigurationError as error:
        if path.suffix.lower() in SUFFIXES or not path.is_file():
            raise
        if path.suffix == ".py":
            raise ConfigurationError(
                f"{path}: is a script, not a recipe or a data file: only `paramserver run` takes one"
            ) from None
        if is_data:
            return {"data": {"path": str(path)}}
        raise ConfigurationError(
            f"{error}; if this is a CSV file and not a recipe, add --set data.source=csv"
        ) from None


def _reject_run_directory(directory: Path) -> None:
    """Raise ConfigurationError if a directory with a recipe file is a run's, and not a dataset.

    The directory counts as a dataset if it contains images or videos.
    """
    from nodes.builtin.data.images.folders import list_media  # slow to import

    if not list_media(directory):
        recipe_file = shlex.quote(str(directory / RECIPE_FILE))
        raise ConfigurationError(
            f"{directory}: a run directory, not an image dataset: `paramserver train --resume "
            f"{shlex.quote(str(directory))}` resumes it, `paramserver train {recipe_file}` starts over"
        )


def recipe_file(recipe: Recipe, run: str) -> bytes:
    """Return the content of a run's `RECIPE_FILE`: the keys that were set explicitly, and are used."""
    text = to_toml(recipe.dump_for_file())
    return f"{RECIPE_HEADER}{run}.\n{text}".encode()


def recipe_name(recipe: str | Path) -> str:
    """Return the name for a recipe's runs: its `name` key, or else its file name without suffix."""
    try:
        path = parse_path(recipe)
    except ConfigurationError:  # `load_recipe` reports it
        return "recipe" if ":/" in str(recipe) else str(recipe)  # a URL may contain a password
    if is_data_path(path):
        return dataset_name(path)
    if path.suffix.lower() not in SUFFIXES:
        return str(recipe)
    with suppress(ConfigurationError):
        return sanitize_name(str(_resolve(str(path))[1].get("name", path.stem)))
    return path.stem


def is_data_path(path: Path) -> bool:
    """Return True if `path` is a data file (by its suffix) or a directory, and not a recipe."""
    if isinstance(path, ObjectUrl):
        return True
    if path.is_dir():
        return str(path) not in bundled_recipes()
    if is_pattern(path):
        return infer_source(path) in TABULAR_FORMATS
    suffix = path.suffix.lower()
    if suffix == ".json":
        return path.is_file() and _has_json_rows(path)
    return bool(suffix) and suffix not in SUFFIXES and infer_source(path) is not None


def _has_json_rows(path: Path) -> bool:
    """Return True if a file starts like JSON Lines or an array of objects, as no recipe does."""
    try:
        with open_file(path) as file:
            start = file.read(1 << 16)
    except OSError, ValueError:
        return False
    return re.match(r"\s*(\[\s*\{|\{.*\}\s*\n\{)", decode_text(start, "replace")) is not None


def with_absolute_paths(recipe: Recipe) -> Recipe:
    """Return the recipe with absolute paths, because a run may be resumed from another directory.

    Paths under `data.root` stay relative, because another machine may have another root.
    """
    data = recipe.data
    elsewhere = [key for key in PATH_KEYS if not _is_under_root(data.root, getattr(data, key))]
    data = make_absolute(data, ["root", *elsewhere])
    model = make_absolute(_with_model_file(recipe.model), ["weights"])
    return recipe.with_absolute_paths().model_copy(update={"data": data, "model": model})


def _with_model_file(model: ModelConfig) -> ModelConfig:
    """Replace a run's directory in `model.weights` by that run's model file."""
    if model.weights is None or not os.path.isfile(model.weights / MODEL_FILE):
        return model
    return model.model_copy(update={"weights": model.weights / MODEL_FILE})


def _is_under_root(root: Path | None, path: Path | None) -> bool:
    """Return True if `path` exists under `root`, and no file in the current directory shadows it."""
    if root is None or path is None or not exists(root / path):
        return False
    return not exists(path) or pattern_root(path).samefile(pattern_root(root / path))
