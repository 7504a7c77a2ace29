"""Configuration in layers: command line over environment over file over default.

`load` merges the layers, validates the result once, and returns the source of every value with it. It
raises one `ConfigurationError`, with one line for each fault, which begins with the source:

    recipe.toml: model.layers.2.units: must be positive

Only this module and the command line read the process environment. The keys are declared elsewhere:
a peer's in `paramserver.config.sections`; a recipe's own in `nodes.recipe.config`,
`nodes.models.config` and `nodes.data.config`.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from typing import Generic, NamedTuple, TypeVar

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from paramserver.config.documents import dotted, leaves
from paramserver.config.error_messages import explain, faults_of, key_of
from paramserver.config.layers import COMMAND_LINE, DEFAULT, ConfigLayers, Source
from paramserver.errors import ConfigurationError

Model = TypeVar("Model", bound=BaseModel)


class LoadedConfig(NamedTuple, Generic[Model]):
    """A validated configuration, and the source of each value by dotted key."""

    config: Model
    provenance: dict[str, str]


def load(
    model: type[Model],
    *,
    document: Mapping[str, object] | None = None,
    name: str = "configuration",
    environ: Mapping[str, str] | None = None,
    aliases: Mapping[str, str] | None = None,
    sets: Sequence[str] = (),
    flags: Mapping[str, object] | None = None,
) -> LoadedConfig[Model]:
    """Merge the layers and validate them as ``model``.

    Args:
        model: the configuration's model; its fields that are models are the sections.
        document: the file's content, as from `read_document`; ``name`` is how errors name it.
        environ: the environment, the process's own unless given. ``PARAMSERVER_TRAIN__BATCH_SIZE``
            is ``train.batch_size``. A variable whose first part resembles no key is ignored: it may
            belong to another program.
        aliases: further variables, each with the dotted key that it sets.
        sets: ``key=value`` texts of the command line, such as ``train.learning_rate=0.05``.
        flags: typed values of the command line by dotted key; None means not given.

    Raises:
        ConfigurationError: one line for each fault.
    """
    layers = ConfigLayers(model)
    if document is not None:
        layers.add_document(document, name)
    layers.add_environment(os.environ if environ is None else environ, aliases or {})
    for text in sets:
        layers.add_text(text)
    for key, value in (flags or {}).items():
        if value is not None:
            layers.put(tuple(key.split(".")), value, Source(COMMAND_LINE, COMMAND_LINE))
    if layers.faults:
        raise _refusal(layers.faults)
    try:
        config = model.model_validate(layers.merged)
    except ValidationError as error:
        raise _refusal([_line(fault, layers, model, name) for fault in faults_of(error)]) from None
    return LoadedConfig(config, layers.provenance(config.model_dump(mode="json")))


def _refusal(lines: Sequence[str]) -> ConfigurationError:
    return ConfigurationError("\n".join(lines), lines=list(lines))


def _line(fault: ErrorDetails, layers: ConfigLayers, model: type[BaseModel], name: str) -> str:
    return f"{layers.blame(key_of(fault), name)}: {explain(fault, model)}"


def list_values(loaded: LoadedConfig[Model]) -> list[tuple[str, str, str]]:
    """Return (dotted key, value as text, source) of every value, in order."""
    rows = []
    for key, value in leaves(loaded.config.model_dump(mode="json")):
        text = json.dumps(value) if value is not None else "none"
        rows.append((dotted(key), text, loaded.provenance.get(dotted(key), DEFAULT)))
    return rows
