"""The tested versions of the libraries whose private names we use, and the warning about others."""

from __future__ import annotations

import functools
import logging
import re

log = logging.getLogger(__name__)

TESTED_VERSIONS = {
    "accelerate": ((1, 16), (1, 16)),
    "lightning": ((2, 6), (2, 6)),
    "torch": ((2, 13), (2, 16)),
    "transformers": ((5, 3), (5, 27)),
}
"""The oldest and the newest minor version of each library on which its adapter's tests have passed."""


@functools.cache
def warn_if_untested(library: str, version: str) -> None:
    """Warn once if a library's version is outside the range that its adapter was tested with.

    Args:
        library: A key of `TESTED_VERSIONS`.
        version: The library's ``__version__``.
    """
    oldest, newest = TESTED_VERSIONS[library]
    if not oldest <= tuple(map(int, re.findall(r"\d+", version)[:2])) <= newest:
        tested = " to ".join(f"{major}.{minor}" for major, minor in sorted({oldest, newest}))
        log.warning(
            f"paramserver.{library} is tested with {library} {tested}, not {version}: compare the "
            "first losses with those of the script without it"
        )
