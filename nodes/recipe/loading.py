"""Load a recipe: a shipped one, a file or a dict, under the environment and the command line."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from importlib import resources
from pathlib import Path
from typing import Any

from nodes.data.config import OTHERS, PLACES, name_of, source_of
from nodes.models.config import ModelConfig
from nodes.recipe.config import Recipe
from paramserver.base.wording import did_you_mean
from paramserver.config.documents import parse_document, read_document
from paramserver.config.layers import DEFAULT
from paramserver.config.loading import LoadedConfig, load
from paramserver.config.sections import Section, expand_path
from paramserver.errors import ConfigurationError
from paramserver.spec.table import MOMENTUM_OPTIMIZERS

ENV_ALIASES = {"PARAMSERVER_DATA": "data.root"}
SUFFIXES = (".toml", ".json")
AUTH_FILE = "cluster.zookeeper.auth_file"
RECIPE_FILE = "recipe.toml"
"""The recipe in a run's folder, with every key."""


def bundled_recipes() -> tuple[str, ...]:
    """Return the names of the recipes that come with the package."""
    folder = resources.files("nodes.recipe") / "bundled"
    names = (entry.name for entry in folder.iterdir())
    return tuple(sorted(name.removesuffix(".toml") for name in names if name.endswith(".toml")))


def bundled_recipe_text(name: str) -> str:
    """Return the file of a shipped recipe; its first line says what it trains."""
    return (resources.files("nodes.recipe") / "bundled" / f"{name}.toml").read_text("utf-8")


def load_recipe(
    wanted: str | Path | Mapping[str, object],
    *,
    sets: Sequence[str] = (),
    flags: Mapping[str, object] | None = None,
    environ: Mapping[str, str] | None = None,
    model: ModelConfig | None = None,
) -> LoadedConfig[Recipe]:
    """Load a shipped recipe by name, a TOML or JSON file, or a dict like one.

    Environment and command line override its values. Paths become absolute, as seen from the current
    directory, because peers may run in another.

    For a file of data, such as a CSV, the recipe is made of what is in it: see `nodes.recipe.auto`.
    So is what a recipe without ``model`` leaves open.

    Args:
        wanted: a shipped name, a path (with a suffix or a separator, or that exists), or a dict.
        sets: ``key=value`` texts.
        flags: typed values by dotted key; None means not given.
        environ: the environment, the process's own unless given.
        model: the model to train in place of the recipe's.

    Raises:
        ConfigurationError: one line for each fault.
    """
    if isinstance(wanted, Mapping):
        name, document, stem = "recipe", dict(wanted), "recipe"
    else:
        given = {key for key, value in (flags or {}).items() if value is not None}
        given |= {text.partition("=")[0].strip() for text in sets}
        name, document, stem = _document(str(wanted), is_data="data.source" in given)
    brought = {"model": model.model_dump(mode="json")} if model is not None else {}
    if "model" in document:
        document |= brought

    flags = dict(flags or {})

    def merged(document: Mapping[str, object]) -> LoadedConfig[Recipe]:
        return load(
            Recipe,
            document={"name": stem, **document},
            name=name,
            environ=environ,
            aliases=ENV_ALIASES,
            sets=sets,
            flags=flags,
        )

    if "model" not in document:
        from nodes.recipe.auto import recipe_for  # brings much along

        begun = merged({**document, "model": {"layers": [{}]}})
        given = {key for key, source in begun.provenance.items() if source != DEFAULT}
        chosen = recipe_for(begun.config.data, given)
        drop = chosen["data"].pop("drop", None)
        if begun.config.train.solver is not None:
            chosen["train"] = {}  # it was for an optimizer
        for section in ("data", "train"):
            chosen[section] |= document.get(section, {})
        others = {key: document[key] for key in document if key not in chosen}
        document = {**chosen, **others, **brought}
        if drop is not None:  # it has what was given, wherever that was
            chosen["data"]["drop"] = drop
            if begun.provenance.get("data.drop", DEFAULT) not in (DEFAULT, name):
                flags["data.drop"] = drop
    loaded = merged(document)
    if not isinstance(wanted, Mapping):
        check_auth_file_source(loaded, name)
    check_momentum_is_used(loaded, name)
    recipe, provenance = loaded
    if provenance["consistency"] == DEFAULT and recipe.consistency == "asp":
        provenance["consistency"] = provenance["mode"]
    if "name" not in document:
        provenance["name"] = DEFAULT
    return LoadedConfig(with_absolute_paths(recipe), provenance)


def check_auth_file_source(loaded: LoadedConfig[Recipe], name: str) -> None:
    """Check that the file ``name`` does not choose the file whose content is sent to ZooKeeper.

    Its author may be a stranger, and may have chosen the address too.

    Raises:
        ConfigurationError: it does; the text has the option that may.
    """
    if loaded.provenance[AUTH_FILE] == name and loaded.config.cluster.zookeeper.auth_file:
        raise ConfigurationError(
            f"{name}: {AUTH_FILE}: a recipe may not choose the credentials that are sent to ZooKeeper: "
            f"give your own with --set {AUTH_FILE}=FILE"
        )


def check_momentum_is_used(loaded: LoadedConfig[Recipe], name: str) -> None:
    """Check that the optimizer uses a momentum that was given beside the file ``name``.

    One in the file may stay there for another optimizer, as under ``--set train.optimizer=adam``.

    Raises:
        ConfigurationError: it does not.
    """
    train, source = loaded.config.train, loaded.provenance["train.momentum"]
    if (
        source not in (name, DEFAULT)
        and train.momentum
        and train.optimizer not in MOMENTUM_OPTIMIZERS
    ):
        raise ConfigurationError(
            f"{source}: train.momentum: {train.optimizer} has none: set train.optimizer to momentum "
            "or nesterov"
        )


def _document(wanted: str, *, is_data: bool = False) -> tuple[str, dict[str, Any], str]:
    """Return how errors name the recipe, its content, and its own name unless it gives one.

    ``is_data`` is True if a file that is no recipe holds data, whatever its suffix.
    """
    path = parse_path(wanted)
    if wanted in bundled_recipes():
        return (
            f"{wanted}.toml",
            parse_document(bundled_recipe_text(wanted).encode(), f"{wanted}.toml"),
            wanted,
        )
    if _is_data(path):
        if (path / RECIPE_FILE).is_file():
            _refuse_run(path)
        source = {"source": "images"} if path.is_dir() else {}
        return str(path), {"data": {"path": str(path), **source}}, _plain(name_of(path))
    if path.suffix.lower() in OTHERS and path.is_file():
        raise ConfigurationError(f"{path}: {OTHERS[path.suffix.lower()]}")
    if path.suffix.lower() in SUFFIXES or "/" in wanted or path.exists():
        return str(path), _read(path, is_data=is_data), _plain(path.stem)
    names = bundled_recipes()
    raise ConfigurationError(
        f"unknown recipe {wanted!r}{did_you_mean(wanted, names)}: use {', '.join(names)}, or the path "
        "of a .toml or .json file"
    )


def _read(path: Path, *, is_data: bool) -> dict[str, Any]:
    """Read a recipe, or return one for a file of data whose suffix says nothing.

    Raises:
        ConfigurationError: it is neither; the text says how to train on a table.
    """
    try:
        return read_document(path)
    except ConfigurationError as error:
        if path.suffix.lower() in SUFFIXES or not path.is_file():
            raise
        if is_data:
            return {"data": {"path": str(path)}}
        raise ConfigurationError(
            f"{error}; if it is no recipe but a table, add --set data.source=csv"
        ) from None


def _refuse_run(folder: Path) -> None:
    """Raise ConfigurationError if a folder with a recipe is a run's, and has no images."""
    from nodes.data.readers.images import list_images  # brings much along

    if not list_images(folder):
        again = shlex.quote(str(folder / RECIPE_FILE))
        raise ConfigurationError(
            f"{folder}: the folder of a run, not of images: `paramserver train --resume "
            f"{shlex.quote(str(folder))}` goes on with it, `paramserver train {again}` trains anew"
        )


def recipe_name(wanted: str | Path) -> str:
    """Return what a run of a recipe is called: by its own name, or its file's without the suffix."""
    try:
        path = parse_path(wanted)
    except ConfigurationError:  # `load_recipe` reports it
        return str(wanted)
    if _is_data(path):
        return name_of(path)
    if path.suffix.lower() not in SUFFIXES:
        return str(wanted)
    with suppress(ConfigurationError):
        return _plain(str(_document(str(path))[1].get("name", path.stem)))
    return path.stem


def parse_path(wanted: str | Path) -> Path:
    """Return a path that a program gives, with the home folder in place of its ~.

    Raises:
        ConfigurationError: no file can have this name.
    """
    try:
        return expand_path(wanted)
    except ValueError as error:
        raise ConfigurationError(str(error)) from None


def _is_data(path: Path) -> bool:
    """Return True if a file of this name holds data and no recipe, or if it is a folder of images."""
    if path.is_dir():
        return str(path) not in bundled_recipes()
    suffix = path.suffix.lower()
    return bool(suffix) and suffix not in SUFFIXES and source_of(path) is not None


def _plain(name: str) -> str:
    """Return a name with the characters that a recipe's may have."""
    plain = (c if c.isascii() and (c.isalnum() or c in "._-") else "-" for c in name[:64])
    return "".join(plain) or "recipe"


def with_absolute_paths(recipe: Recipe) -> Recipe:
    """Return a recipe whose paths are absolute, because peers may run in another folder.

    A file of ``data.root`` keeps its name in there: each peer has a root of its own.
    """

    def resolved(section: Section, keys: Iterable[str]) -> dict[str, Path]:
        paths = {key: getattr(section, key) for key in keys}
        return {key: path.absolute() for key, path in paths.items() if path is not None}

    data, meets = recipe.data, recipe.cluster.zookeeper
    places = [key for key in PLACES if key == "root" or not _is_in(data.root, getattr(data, key))]
    files = resolved(meets, ("auth_file", "ca_file", "cert_file", "key_file"))
    cluster = recipe.cluster.model_copy(
        update={
            **resolved(recipe.cluster, ("secret_file",)),
            "zookeeper": meets.model_copy(update=files),
        }
    )
    model = recipe.model.model_copy(update=resolved(recipe.model, ("weights",)))
    data = data.model_copy(update=resolved(data, places))
    return recipe.model_copy(update={"data": data, "cluster": cluster, "model": model})


def _is_in(root: Path | None, path: Path | None) -> bool:
    """Return True if ``root`` has a file of this name, and the current folder has no other one."""
    if root is None or path is None or not (root / path).exists():
        return False
    return not path.exists() or path.samefile(root / path)
