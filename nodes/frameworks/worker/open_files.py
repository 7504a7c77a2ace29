"""Protects the files that a script keeps open, before its healthy worker starts the script again."""

from __future__ import annotations

import contextlib
import gc
import io
import os
from pathlib import Path

from nodes.frameworks.project.logs import has_events, is_log

_BUFFERED = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def flush_open_files(*, in_place: bool) -> str | None:
    """Flush this process's open files, and return why a restart would damage one, or else None.

    A restart replaces the process, which drops Python's buffers. Another worker can continue a log, but
    not half of an archive. If the workers write ``in_place``, the next one to open a log with the mode
    "w" would also erase it.
    """
    obstacle = None
    for file in [one for one in gc.get_objects() if issubclass(type(one), _BUFFERED)]:
        with contextlib.suppress(OSError, ValueError, AttributeError):  # closed, or only in memory
            path = file.name
            if not (isinstance(path, str) and file.writable() and os.path.isfile(path)):
                continue
            file.flush()
            name = os.path.basename(path)
            if not is_log(path):
                if Path(path).resolve().is_relative_to(Path.cwd()):
                    obstacle = f"it is writing {name!r}, which no other process can continue"
            elif in_place and "w" in file.mode and not has_events(path):
                obstacle = f'a new start of the script would erase {name!r}; open it with mode "a"'
    return obstacle
