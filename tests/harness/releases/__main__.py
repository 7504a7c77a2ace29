"""Records the lists and the files of this version in ``tests/releases/VERSION/``.

Run it just before a release, with PyTorch installed. It writes only what that folder lacks, so it never
replaces what a release has promised.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from pathlib import Path

from paramserver import __version__
from tests.harness.releases import DIRECTORY, EXPECTED_FILE
from tests.harness.releases.cases import CASES, LISTS, Case
from tests.harness.releases.lists import to_text

_NOT_KEPT = shutil.ignore_patterns("stderr-*", "*.log", "*.png", ".*", "__pycache__", "runs")


def record_case(case: Case, target: Path) -> None:
    """Write a case's files to ``target``, with the results that this version gets from them."""
    with tempfile.TemporaryDirectory() as scratch:
        written, kept, used = (Path(scratch, name) for name in (target.name, "kept", "used"))
        written.mkdir()
        case.write(written)
        shutil.copytree(written, kept, ignore=_NOT_KEPT)
        shutil.rmtree(written)  # the files name this folder, but must not need it
        shutil.copytree(kept, used)
        uses = {"read": case.read, "resume": case.resume}
        expected = {name: use(used) for name, use in uses.items() if use is not None}
        (kept / EXPECTED_FILE).write_text(json.dumps(expected, indent=1) + "\n")
        shutil.copytree(kept, target)


def main() -> None:
    for name in [name for name in os.environ if name.startswith("PARAMSERVER_")]:
        del os.environ[name]  # the runs would store these settings of one machine
    release = DIRECTORY / __version__
    release.mkdir(parents=True, exist_ok=True)
    for name, generate in LISTS.items():
        if not (path := release / name).exists():
            print(f"writing {path}", flush=True)
            path.write_text(to_text(generate()))
    for name, case in CASES.items():
        if not (path := release / "files" / name).exists():
            print(f"writing {path}", flush=True)
            record_case(case, path)


if __name__ == "__main__":
    main()
