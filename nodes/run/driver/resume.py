"""Finds the checkpoint that a run resumes from, and restores the settings that it stores.

A resumed run must continue the same training. The checkpoint's weights, optimizer state and position in
the data are meaningful only for the model, the data order and the optimizer that produced them. If one
of those changed, training would go on without an error and give a wrong result. `restore_settings`
therefore refuses every change that is not explicitly allowed. There are three kinds of keys:

- `RunSettings.LOCATION_KEYS` say where the run trains. They may change without a notice.
- `RunSettings.MUTABLE_KEYS` affect only the steps that are still to come. They may change, and the run
  reports each change.
- All other keys are fixed. A key that is added later is fixed until someone lists it as mutable.

For example, a recipe trained for 3 epochs on 2 peers with ``seed = 0``. Resuming it with ``--peers 4``
changes a location key. ``--epochs 10`` changes a mutable key, and is reported. ``--seed 1`` is refused.
Another seed would reshuffle the interrupted epoch, so the rest of that epoch would repeat some examples
and skip others.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Container, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from nodes.run.settings import RunSettings, check_protected_keys
from nodes.run.variables import describe_dropped_variables
from paramserver.checkpoint import Checkpoint, load_latest, newest_manifest, run_location
from paramserver.config import ClusterConfig, LoadedConfig, load
from paramserver.errors import BadCheckpoint, ConfigurationError, UserError
from paramserver.training import Resume, is_locked

COUNT_KEYS = ("peers", "shards", "workers")
MINIMUM_KEYS = ("peers", "workers", "replicas", "min_workers")
"""The keys of ``cluster`` from which ``min_in_use`` takes its default."""


def latest(folder: Path) -> Checkpoint:
    """Load the latest valid checkpoint in the run directory ``folder``.

    ``folder`` may also be the folder of a single checkpoint, which is then loaded.

    Raises:
        BadCheckpoint: There is no checkpoint, or all checkpoints are corrupt.
        UnsupportedFormat: A newer release has continued the run.
        UserError: The run is still in progress and has no checkpoint yet.
    """
    try:
        checkpoint = load_latest(folder)
    except BadCheckpoint:
        if is_locked(folder):
            raise UserError(
                f"{folder}: the run is in progress and has no checkpoint yet: wait, or stop "
                "it first"
            ) from None
        raise
    if checkpoint.is_named:  # resuming would supersede any later checkpoints of a newer release
        newest_manifest(run_location(folder))
    return checkpoint


def stored_settings[Settings: RunSettings](
    model: type[Settings], checkpoint: Checkpoint, document: object
) -> Settings:
    """Validate the settings that a checkpoint stores as ``document``, and fill in their defaults.

    Raises:
        BadCheckpoint: They are invalid.
    """
    try:
        return model.model_validate(document)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        place = ".".join(str(part) for part in ("recipe", *first["loc"]))
        raise BadCheckpoint(
            f"checkpoint {checkpoint.directory}: its manifest is corrupt: {place}: {first['msg']}"
        ) from None


def restore_settings[Settings: RunSettings](
    model: type[Settings],
    checkpoint: Checkpoint,
    stored: Mapping[str, Any],
    sets: Sequence[str],
    flags: Mapping[str, object],
    peer_file: Path | None,
    aliases: Mapping[str, str] | None = None,
) -> LoadedConfig[Settings]:
    """Return a checkpoint's settings with the overrides from the command line and the environment.

    Args:
        model: The class of the settings.
        checkpoint: The checkpoint to resume from.
        stored: The settings that the checkpoint stores, as dumped from `stored_settings`.
        sets: The ``key=value`` arguments of ``--set``.
        flags: The values of dedicated options, by key.
        peer_file: The peers' configuration file, from ``--config``.
        aliases: Further environment variables, and the keys that they set.

    Raises:
        ConfigurationError: An override is invalid, or changes a key that a resumed run must keep.
            The message has one line per key.
    """
    name = f"checkpoint {checkpoint.directory}"
    document = restorable_keys({**stored, "cluster": _without_defaults(stored["cluster"])}, flags)
    override = partial(
        load, model, name=name, peer_file=peer_file, aliases=aliases, sets=sets, flags=flags
    )
    loaded = override(document=document)
    cluster = loaded.config.cluster
    given = [
        getattr(cluster, key) or 1
        for key in cluster.model_fields_set.intersection(MINIMUM_KEYS)
        if loaded.provenance[f"cluster.{key}"] != name
    ]
    if given and "min_in_use" in document["cluster"]:  # the stored one must not hide a new minimum
        document["cluster"]["min_in_use"] = max(cluster.min_in_use, *given)
        loaded = override(document=document)
    check_protected_keys(loaded, name)
    check_fixed_keys(stored, loaded.config)
    return loaded


def check_fixed_keys(
    stored: Mapping[str, object], settings: RunSettings, unused: Container[str] = ()
) -> None:
    """Raise `ConfigurationError`, with one line per key, if ``settings`` change keys that are fixed.

    The ``unused`` keys may differ, because they do not affect the run.
    """
    faults = [
        f"{key}: cannot change when resuming (it is {before!r}): start a new run instead"
        for key, before, _ in changed_keys(stored, settings)
        if key not in unused and not re.match(settings.MUTABLE_KEYS, key)
    ]
    if faults:
        raise ConfigurationError("\n".join(faults))


def restorable_keys(stored: Mapping[str, Any], flags: Mapping[str, object]) -> dict[str, Any]:
    """Return stored settings without the keys that a resumed run does not take over.

    A checkpoint may come from someone else, so it must not choose what runs where: the section
    ``launch`` is dropped, and so are the resources that were meant for a cluster manager. If ``flags``
    ask for a number of peers, the run starts its own cluster, so the stored numbers of peers and the
    stored ZooKeeper are dropped too.
    """
    cluster = without_counts(stored.get("cluster", {}), flags)
    device = dict(stored.get("device", {}))
    if _has_counts(flags):
        cluster.pop("zookeeper", None)
    if stored.get("launch", {}).get("on", "local") != "local":
        cluster.pop("max_workers", None)
        device.pop("cores", None)
    return {**stored, "cluster": cluster, "device": device, "launch": {}}


def without_counts(cluster: Mapping[str, Any], flags: Mapping[str, object]) -> dict[str, Any]:
    """Remove the stored numbers of peers from a ``cluster`` section if the user gave new ones.

    ``flags`` holds the user's options. If they set no number of peers, the result is an unchanged copy.
    """
    dropped = (*COUNT_KEYS, "max_workers") if _has_counts(flags) else ()
    return {key: value for key, value in cluster.items() if key not in dropped}


def _has_counts(flags: Mapping[str, object]) -> bool:
    return any(flags.get(f"cluster.{key}") is not None for key in COUNT_KEYS)


def load_resume(checkpoint: Checkpoint, stored: RunSettings, settings: RunSettings) -> Resume:
    """Return a `Resume` for a checkpoint, which lists the keys that ``settings`` have changed."""
    overrides = tuple(
        f"{key}={new if isinstance(new, str) else json.dumps(new)}"
        for key, _, new in changed_keys(stored.dump(), settings)
        if new is not None
    )
    return Resume(checkpoint, overrides=overrides)


def describe_changes(
    stored: RunSettings, settings: RunSettings, *, local: bool, notice: str | None = None
) -> list[str]:
    """Return notes that tell the user what a resumed run does differently from the stored run.

    ``local`` is True if the resumed run starts its peers on this machine. ``notice`` is that of
    the checkpoint's manifest.
    """
    notes = [notice] if notice else []
    manager = stored.launch.on
    if found := changed_keys(stored.dump(), settings):
        notes.append(f"changed in this attempt: {_format_changes(found)}")
    if local and manager != "local":
        advice = f"to use {manager} again, add --on {manager} and its options"
        notes.append(f"this run continues on this machine: {advice}")
    return notes + describe_dropped_variables(stored.launch, settings.launch)


def _format_changes(changes: list[tuple[str, Any, Any]]) -> str:
    """Format `changed_keys`. A number that replaces a section, such as a schedule, is one change."""
    values = {key: (before, now) for key, before, now in changes}
    for key, before, now in changes:
        section, _, name = key.rpartition(".")
        if now is None and section in values:
            old_section, replacement = values[section]
            values[section] = ({**(old_section or {}), name: before}, replacement)
            del values[key]
    return ", ".join(f"{key} = {now!r} (was {before!r})" for key, (before, now) in values.items())


def changed_keys(stored: Mapping[str, object], settings: RunSettings) -> list[tuple[str, Any, Any]]:
    """Return (key, old, new) for each changed key, except for the `RunSettings.LOCATION_KEYS`."""
    before = flatten(stored)
    now = flatten(settings.dump())
    return [
        (key, before.get(key), now.get(key))
        for key in sorted(before.keys() | now.keys())
        if before.get(key) != now.get(key) and not re.match(settings.LOCATION_KEYS, key)
    ]


def _without_defaults(cluster: Mapping[str, object]) -> dict[str, object]:
    """Return the stored ``cluster`` keys without those that have their default value.

    Some defaults depend on other keys. If such a key is omitted, it follows the keys that the user
    changes when resuming.
    """
    whole = ClusterConfig.model_validate(cluster)
    kept = dict(cluster)
    for key in cluster:
        less = {name: value for name, value in kept.items() if name != key}
        with contextlib.suppress(ValidationError):
            if ClusterConfig.model_validate(less) == whole:
                kept = less
    return kept


def flatten(values: Mapping[str, object], prefix: str = "") -> dict[str, object]:
    """Flatten nested mappings into one with dotted keys."""
    found: dict[str, object] = {}
    for key, value in values.items():
        if isinstance(value, Mapping):
            found.update(flatten(value, f"{prefix}{key}."))
        else:
            found[prefix + key] = value
    return found
