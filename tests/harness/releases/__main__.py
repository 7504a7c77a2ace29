"""Records the formats and the files of the current commit in ``tests/releases/COMMIT/``.

Its arguments are the names of cases; by default it writes all, which needs PyTorch. It writes only what
that folder lacks, so it never replaces a fixture. It also adds the new names to ``api.txt``.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.harness.releases import DIRECTORY, EXPECTED_FILE
from tests.harness.releases.api import list_api
from tests.harness.releases.cases import CASES, Case
from tests.harness.releases.lists import from_text, to_text, violations
from tests.harness.releases.schemas import list_formats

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
    head = subprocess.check_output(
        ["git", "rev-parse", "--short=9", "HEAD"], cwd=DIRECTORY, text=True
    )
    release = DIRECTORY / head.strip()
    release.mkdir(exist_ok=True)
    if not (path := release / "formats.txt").exists():
        path.write_text(to_text(list_formats()))
    api = DIRECTORY / "api.txt"
    if not list(violations(from_text(api.read_text()), list_api())):
        api.write_text(to_text(list_api()))
    for name in sys.argv[1:] or CASES:
        if CASES[name].write and not (path := release / "files" / name).exists():
            print(f"writing {path}", flush=True)
            record_case(CASES[name], path)


if __name__ == "__main__":
    main()
