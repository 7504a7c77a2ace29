"""The project of a run, as its driver sees it: the snapshot, and the way back for files."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from nodes.frameworks.project.destination import Destination, open_logs, returned_earlier
from nodes.frameworks.project.snapshot import take_snapshot
from nodes.frameworks.settings import ScriptConfig
from paramserver.base import echo, format_bytes, join_first, pluralize

MAX_LISTED = 50


class DriverProject:
    """Takes the snapshot of the current directory, and tells the user what is sent. This blocks.

    Args:
        config: The run's settings.
        script: The script's path, or ``-m`` and its module, and then its arguments.
        output: A directory that outlasts the run, for diverted files.
        resumed: The directory of the run that is resumed, if any.
        private: If the driver will be on another machine, the directory for a `FileReceiver`.

    Attributes:
        snapshot: The snapshot.
        destination: Where the main worker's files go; None if the workers work in place.
        worker_options: The options that make a launched worker execute the snapshot.

    Raises:
        ParamserverError: See `take_snapshot`.
    """

    def __init__(
        self,
        config: ScriptConfig,
        script: Sequence[str],
        output: Path,
        resumed: Path | None,
        private: Path | None = None,
    ) -> None:
        started_ns = time.time_ns()
        returned = returned_earlier(resumed) if resumed is not None else {}
        logs = open_logs(resumed) if resumed is not None else set()
        self.snapshot = take_snapshot(config, script, output, returned, logs)
        self.destination: Destination | None = None
        self.worker_options = self.snapshot.worker_options(in_place=config.works_in_place)
        if private is not None:
            from nodes.frameworks.project.receiver import expect_files  # slow to import

            expect_files(private, self.snapshot.manifest, returned, started_ns)
        if config.works_in_place:
            return
        manifest = self.snapshot.manifest
        self.destination = Destination(manifest, output, returned, started_ns)
        size = format_bytes(sum(file.size for file in manifest.files.values()))
        echo(
            f"the workers get {pluralize(len(manifest.files), 'file')} ({size}) of {manifest.root}"
        )
        held = self.snapshot.private
        if held:
            names = join_first(sorted(map(manifest.label, held)), MAX_LISTED)
            echo(f"more private than the script, so not sent without --include: {names}")
        if omitted := [manifest.label(path) for path in manifest.omitted if path not in held]:
            echo(f"not sent without --include: {join_first(omitted, 5)}")
