"""Keeps absolute paths valid when a script's state moves to another working copy.

Each host, and each resumed run, has its working copy in another directory. Lightning's state has the
absolute path of its checkpoints. With that unchanged, a new main worker would write them outside its
own copy, and they would never be returned. Saved strings therefore omit the copy's root.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

log = logging.getLogger(__name__)


@dataclass
class CopyLocation:
    """Where a process has its working copy.

    Attributes:
        root: The directory below which the copy has the driver's absolute paths; "" without a copy.
        project: The project's directory on the driver's machine.
    """

    root: str = ""
    project: str = ""
    _has_warned: bool = False

    def strip(self, text: str) -> str:
        """Remove the working copy's root from paths in ``text``, so that all hosts agree on them."""
        return text.replace(self.root, "")

    def warn_if_bypassed(self, text: str) -> None:
        """Warn once if a loaded string is a path in the original project, outside the working copy.

        That happens when a run that has worked in place is resumed on other hosts.
        """
        if self.root and not self._has_warned and text.startswith(self.project + "/"):
            self._has_warned = True
            log.warning(
                "the script's state has the path %s, which is outside this host's working copy: "
                "files that are written there are not returned",
                text,
            )


copy_location = CopyLocation()
"""The location of this process's working copy, which a worker sets before its script starts."""
