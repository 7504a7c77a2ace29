"""Checks that Python finds our packages, because other projects have packages of the same names.

PyPI has a ``kernels`` and a ``nodes``, and the current folder may have a ``kernels.py``. A command runs
this module first, so it imports neither of the two.
"""

from __future__ import annotations

from importlib.metadata import Distribution, distributions
from importlib.util import find_spec
from pathlib import Path

from paramserver.errors import NotReady

DISTRIBUTION = "paramserver"
PACKAGES = ("nodes",)
OURS = Path(__file__).resolve().parents[1]
"""The folder of our packages."""

OWN_ENVIRONMENT = "install this project into a virtual environment of its own"


def require_ours() -> None:
    """Check that Python finds our packages under each of our names, and that they are whole.

    Raises:
        NotReady: another package is found first, or shares our folder; the text names it.
    """
    for name in PACKAGES:
        ours = OURS / name / "__init__.py"
        spec = find_spec(name)
        if spec is None or spec.origin is None:
            raise NotReady(
                f"{ours} is missing, as after the removal of another package called {name}: "
                "install this project again"
            )
        found = Path(spec.origin).resolve()
        if found != ours:
            cure = OWN_ENVIRONMENT if owners(found) else "rename it, or start in another folder"
            raise NotReady(
                f"{found}{owner(found)} is found before this project's package {name}: {cure}"
            )
        for other in owners(found):
            if other.metadata["Name"] != DISTRIBUTION:
                raise NotReady(
                    f"the package {_words(other)} and this project both own {found}, so one has "
                    f"overwritten the other: {OWN_ENVIRONMENT}"
                )


def owners(file: Path) -> list[Distribution]:
    """Return the distributions that installed a module, or a package's ``__init__.py``."""
    place = file.parent.parent if file.name == "__init__.py" else file.parent
    line = f"\n{file.relative_to(place).as_posix()},"
    return [
        one
        for one in distributions(path=[str(place)])
        if line in "\n" + (one.read_text("RECORD") or "")
    ]


def owner(file: Path) -> str:
    """Return the distribution that installed a file, as words; empty if there is none."""
    found = owners(file)
    return f" of the package {_words(found[0])}" if found else ""


def _words(one: Distribution) -> str:
    return f"{one.metadata['Name']} {one.version}"
