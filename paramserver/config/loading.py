"""Loads a layered configuration: command line over environment over file over defaults.

`load` merges the layers, validates the result once, and records the source of every value. It raises
a single `ConfigurationError` with one line per problem, each starting with the source:

    recipe.toml: model.layers.2.units: must be positive

Only this module and the command line read the process environment. The keys are declared elsewhere: a
peer's in `paramserver.config.sections`; a recipe's in `nodes.builtin.recipe.config`,
`nodes.builtin.models.config` and `nodes.builtin.data.config`.
"""

from __future__ import annotations

import functools
import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel, ValidationError

from paramserver.base import describe_repeated, echo
from paramserver.config.documents import dotted, leaves, split_key
from paramserver.config.error_messages import error_key, format_error, relevant_errors
from paramserver.config.fields import accepts_list, annotation_at
from paramserver.config.layers import COMMAND_LINE, DEFAULT, ConfigLayers, ValueSource, given_twice
from paramserver.config.secrets import default_secret_file
from paramserver.config.sections import ClusterConfig
from paramserver.errors import ConfigurationError


class LoadedConfig[Model: BaseModel](NamedTuple):
    """A validated configuration, and the source of each value by dotted key."""

    config: Model
    provenance: dict[str, str]


_warn_once = functools.cache(echo)  # a command loads its configuration several times


def load[Model: BaseModel](
    model: type[Model],
    *,
    document: Mapping[str, object] | None = None,
    name: str = "configuration",
    peer_file: Path | None = None,
    environ: Mapping[str, str] | None = None,
    aliases: Mapping[str, str] | None = None,
    sets: Sequence[str] = (),
    flags: Mapping[str, object] | None = None,
    creates_secret: bool = False,
) -> LoadedConfig[Model]:
    """Merge the configuration layers and validate them as ``model``.

    If ``cluster.host`` needs a secret and none is configured, ``cluster.secret_file`` becomes the
    cluster's default secret file, provided that it exists.

    Args:
        model: The configuration's pydantic model; its nested models are the sections.
        document: The contents of the configuration file, as from `read_document`.
        name: The file's name in error messages.
        peer_file: For a run, the peers' configuration file, which overrides ``document``.
        environ: The environment; defaults to ``os.environ``. ``PARAMSERVER_TRAIN__BATCH_SIZE`` sets
            ``train.batch_size``. A variable whose first part resembles no key is ignored, because it
            may be meant for another command.
        aliases: Additional environment variables, mapped to the dotted keys that they set.
        sets: ``key=value`` overrides from the command line, such as ``train.learning_rate=0.05``.
        flags: Typed command-line values by dotted key; None means not given.
        creates_secret: True if the caller creates the default secret file, which then need not exist.

    Returns:
        The validated configuration and the source of each value.

    Raises:
        ConfigurationError: The configuration is invalid, or ``sets`` and ``flags`` give a key two
            different lists. The message has one line per problem.
    """
    layers = ConfigLayers(model)
    if document is not None:
        layers.add_document(document, name)
    if peer_file is not None:
        layers.add_peer_file(peer_file)
    layers.add_environment(os.environ if environ is None else environ, aliases or {})
    _add_command_line(layers, sets, flags or {})
    if layers.errors:
        raise _config_error(layers.errors)
    for path, old, new in layers.replaced_options():
        # Whoever repeats a list means to add to it, and keyword arguments have no last one.
        if not sets or accepts_list(annotation_at(model, path)):
            raise given_twice(dotted(path), old, new)
        _warn_once(describe_repeated(dotted(path), old, new))
    try:
        config = _validate(model, layers, creates_secret)
    except ValidationError as error:
        lines = [
            f"{layers.locate(error_key(detail), name)}: {format_error(detail, model)}"
            for detail in relevant_errors(error)
        ]
        raise _config_error(lines) from None
    return LoadedConfig(config, layers.provenance(config.model_dump(mode="json")))


def find_override(
    model: type[BaseModel], key: str, sets: Sequence[str], flags: Mapping[str, object]
) -> object:
    """Return the value that the environment or the command line gives a dotted key, or None.

    The value is not validated. The other arguments are those of `load`.
    """
    layers = ConfigLayers(model)
    layers.add_environment(os.environ, {})
    _add_command_line(layers, sets, flags)
    return dict(leaves(layers.merged)).get(split_key(key))


def _add_command_line(
    layers: ConfigLayers, sets: Sequence[str], flags: Mapping[str, object]
) -> None:
    """Add the overrides of ``--set``, and above them those of dedicated options."""
    for text in sets:
        layers.add_text(text)
    for key, value in flags.items():
        if value is not None:
            layers.put(split_key(key), value, ValueSource(COMMAND_LINE, COMMAND_LINE))


def _validate[Model: BaseModel](
    model: type[Model], layers: ConfigLayers, creates_secret: bool
) -> Model:
    """Validate the layers, with the default secret file if they lack a secret; see `load`."""
    try:
        return model.model_validate(layers.merged)
    except ValidationError as error:
        # The section's own validator has only one objection to its host.
        if not any(
            detail["type"] == "field_error" and error_key(detail) == ("cluster", "host")
            for detail in error.errors()
        ):
            raise
        cluster = layers.merged["cluster"]
        assert isinstance(cluster, dict)
        default = default_secret_file(cluster.get("name", ClusterConfig().name))
        if default is None or not (creates_secret or os.path.exists(default)):
            raise
    layers.put(
        ("cluster", "secret_file"), str(default), ValueSource(DEFAULT, "cluster.secret_file")
    )
    return model.model_validate(layers.merged)


def _config_error(lines: Sequence[str]) -> ConfigurationError:
    return ConfigurationError("\n".join(lines), lines=list(lines))


def list_values[Model: BaseModel](loaded: LoadedConfig[Model]) -> list[tuple[str, str, str]]:
    """Return the (dotted key, formatted value, source) of every value, in declaration order."""
    rows = []
    for key, value in leaves(loaded.config.model_dump(mode="json")):
        text = json.dumps(value) if value is not None else "none"
        rows.append((dotted(key), text, loaded.provenance.get(dotted(key), DEFAULT)))
    return rows
