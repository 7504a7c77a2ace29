"""A process that spins, but only while its core has nothing else to do, to keep that core awake."""

from __future__ import annotations

import os
import time
from pathlib import Path

AUTOGROUP = Path("/proc/self/autogroup")
"""Linux shares a core equally between sessions, whatever their processes' priority; see sched(7)."""
AUTOGROUP_INTERVAL = 0.1
"""Linux lets all unprivileged processes together change one such priority in this many seconds."""


def main() -> None:
    """Take the lowest priority, and spin until killed."""
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    while AUTOGROUP.exists():
        try:
            AUTOGROUP.write_text("19")
            break
        except BlockingIOError:
            time.sleep(AUTOGROUP_INTERVAL)
    while True:
        pass


if __name__ == "__main__":
    main()
