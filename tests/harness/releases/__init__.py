"""Records what the code has stored, in ``tests/releases/``, so that later code is held to it.

lists        the text form of a list, and the rules by which the API's may change
schemas      lists the fields of the stored formats
api          lists the stable API
runs         writes the files of models and runs, and uses them again
stopped      does the same for a script that was stopped
storage      does the same for a cluster's storage
cases        names all cases
__main__     the command that records a commit
"""

import json
import shutil
from pathlib import Path
from typing import Any, Literal

import numpy as np

from tests.harness.process import ROOT

DIRECTORY = ROOT / "tests/releases"
FIXTURES = sorted((path.parents[1].name, path.name) for path in DIRECTORY.glob("*/files/*"))
"""The release and the case of each folder of files."""
EXPECTED_FILE = "expected.json"
Results = dict[str, Any]


def copy_case(release: str, case: str, parent: Path) -> Path:
    """Copy the files that a release has written for one case into ``parent``, and return the copy."""
    home = parent / case
    shutil.copytree(DIRECTORY / release / "files" / case, home, copy_function=shutil.copyfile)
    for private in (*home.glob("secret"), *home.glob("credential.json")):
        private.chmod(0o600)  # Git does not keep this mode
    return home


def assert_expected(home: Path, use: Literal["read", "resume"], results: Results) -> None:
    """Compare results with those that the release itself got. Other CPUs may round differently."""
    expected = json.loads((home / EXPECTED_FILE).read_text())[use]
    assert results.keys() == expected.keys()
    for name, value in results.items():
        if np.asarray(value).dtype.kind == "f":
            np.testing.assert_allclose(value, expected[name], rtol=1e-4, atol=1e-5, err_msg=name)
        else:
            assert value == expected[name], name
