"""Errors that `nodes` adds to the hierarchy in `paramserver.errors`.

UserError                 exit code 2
├── DataError             a data file is missing, malformed or incompatible
│   └── EmptySplit        the data has too few rows for a validation split
├── ModelError            a model is invalid, or does not match its data
└── InvalidPoint          a search's values give no valid recipe
"""

from __future__ import annotations

from paramserver.errors import UserError


class DataError(UserError):
    """A data file is missing, malformed or incompatible. The message names the file and line."""


class EmptySplit(DataError):
    """The fraction `data.validation` of the data is less than one row."""


class ModelError(UserError):
    """A model is invalid, does not match its data, or its file is corrupt.

    The message names the recipe key or the file.
    """


class InvalidPoint(UserError):
    """A search's values give no recipe that can be trained and compared. The message names them."""
