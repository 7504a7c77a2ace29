"""The exceptions that `nodes` adds to the hierarchy in `paramserver.errors`.

UserError                 exit code 2
├── DataError             a data file is missing, malformed or incompatible
│   ├── InvalidRow        a row is malformed, and could be skipped
│   └── EmptySplit        the data has too few rows for a validation split
├── ModelError            a model is invalid, or does not match its data
├── NoSuchObject          an object store lacks a run's file
├── NotAdmitted           a worker that joins a script's run does not compute what the others do
└── InvalidPoint          the values that a search chose for a trial give no valid recipe
NotReady                  exit code 3
└── FaultyWorker          one worker of a script computes other gradients, or has other weights
ScriptFailed              exit code 1
└── DevicesDisagree       a script's workers compute different gradients, and none is outvoted
"""

from __future__ import annotations

from paramserver.errors import NotReady, ScriptFailed, UserError


class DataError(UserError):
    """A data file is missing, malformed or incompatible. The message names the file and line."""


class InvalidRow(DataError):
    """A row is malformed or lacks a value. With `data.on_error = "skip"`, it would be left out."""


class EmptySplit(DataError):
    """The validation split would be empty: the fraction `data.validation` is less than one row."""


class ModelError(UserError):
    """A model is invalid, does not match its data, or its file is corrupt.

    The message names the recipe key or the file.
    """


class NoSuchObject(UserError):
    """A file of a run does not exist in its object store."""


class NotAdmitted(UserError):
    """A worker that has joined a script's run does not compute what the older workers compute.

    Only that worker leaves, and the run goes on. The message names what differs, and the remedy.
    """


class InvalidPoint(UserError):
    """The values that a search chose for a trial do not give a usable recipe.

    Such a recipe cannot be trained, or its result cannot be compared with those of the other trials.
    The message names the values.
    """


class FaultyWorker(NotReady):
    """A script's worker is quarantined, because it computes other gradients or has other weights."""


class DevicesDisagree(ScriptFailed):
    """A script's workers compute different gradients, and no majority says which are right."""


def with_causes(problem: str, *causes: str) -> str:
    """Return a message whose first line states a ``problem``, with a line for each usual cause."""
    return "\n- ".join([f"{problem}\nThe usual causes are:", *causes])
