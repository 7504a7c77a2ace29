"""The output file of ``predict``, which may replace only earlier predictions.

Predicted numbers look just like true ones: ``id,price`` may as well be the training data. So the hash
of each file that ``predict`` writes is recorded under its path, in the user's state directory.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from blake3 import blake3

from paramserver.base import content_hash, open_atomic, open_file
from paramserver.errors import UserError
from paramserver_kernels.device.cache import user_directory
from paramserver_kernels.errors import NoWritableDirectory

READ_BYTES = 1 << 20


def require_replaceable(path: Path, own_columns: str | None) -> None:
    """Raise `UserError` unless a file is missing, is empty, or holds predictions.

    ``own_columns`` is the end of a header that only this model's predictions have, if there is one.
    """
    if not path.exists():
        return
    with contextlib.suppress(OSError, NoWritableDirectory), open_file(path) as file:
        header = file.readline(READ_BYTES)
        if not header or (own_columns and (b"," + header).endswith(f",{own_columns}".encode())):
            return
        recorded = _record(path).read_bytes()
        digest = blake3(header)
        while piece := file.read(READ_BYTES):
            digest.update(piece)
        if digest.digest() == recorded:
            return
    raise UserError(
        f"--output {path}: exists, and is not known to hold earlier predictions: choose another "
        "name, or pass --force to replace it"
    )


def write_predictions(path: Path, pieces: Iterable[bytes], mode: int) -> None:
    """Write and record a file of predictions; see `open_atomic` for ``mode`` and the errors."""
    digest = blake3()
    with open_atomic(path, mode=mode) as file:
        for piece in pieces:
            file.write(piece)
            digest.update(piece)
    with contextlib.suppress(OSError, NoWritableDirectory):  # the next call then needs --force
        _record(path).write_bytes(digest.digest())


def _record(path: Path) -> Path:
    return user_directory("state", "predictions") / content_hash(os.fsencode(path.resolve()))
