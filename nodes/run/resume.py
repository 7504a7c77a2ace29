"""Finds the checkpoint that a run resumes from, and restores the settings that it stores."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path

from pydantic import ValidationError

from paramserver.base.wording import echo
from paramserver.checkpoint.runs.files import (
    Checkpoint,
    load_latest,
)
from paramserver.config.sections import ClusterConfig
from paramserver.errors import BadCheckpoint, UserError
from paramserver.training.driver.directory import is_locked

TOPOLOGY = ("peers", "shards", "workers")


def latest(folder: Path) -> Checkpoint:
    """Load the latest valid checkpoint of a run's directory, or the given checkpoint directory.

    Raises:
        BadCheckpoint: There is none, or all are corrupt.
        UserError: The run is still in progress and has no checkpoint yet.
    """
    try:
        return load_latest(folder, echo)
    except BadCheckpoint:
        if is_locked(folder):
            raise UserError(
                f"{folder}: the run is in progress and has no checkpoint yet: wait, or stop "
                "it first"
            ) from None
        raise


def _non_default_keys(cluster: Mapping[str, object]) -> dict[str, object]:
    """Return the stored cluster keys that differ from their defaults, so derived defaults can adapt."""
    whole, kept = ClusterConfig.model_validate(cluster), dict(cluster)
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
