"""Runs ``python -m paramserver``, but logs every step that the driver sees, not one per second."""

from paramserver.__main__ import main
from paramserver.monitor.events import event_log

if __name__ == "__main__":
    event_log.PROGRESS_INTERVAL = 0.0
    main()
