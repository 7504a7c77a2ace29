"""Parses and caches the configurations of submitted runs."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from paramserver.config import RunSpec, parse_run_spec
from paramserver.coordination import Document
from paramserver.errors import InvalidDocument


class RunSpecs:
    """A cache of parsed run configurations, which parses each document version once."""

    def __init__(self) -> None:
        self._parsed: dict[str, tuple[tuple[int, str], RunSpec | InvalidDocument]] = {}

    def parse(self, documents: Mapping[str, Document]) -> dict[str, RunSpec]:
        """Return the specs of the runs with a valid configuration, by run name.

        Cache entries of runs that are not in ``documents`` are evicted.
        """
        previous = self._parsed
        self._parsed = {}
        for name, document in documents.items():
            # A run that is resubmitted under the same name restarts at version 0.
            version = (document.version, document.request)
            cached = previous.get(name)
            if cached is None or cached[0] != version:
                cached = version, document.parse(partial(read_spec, name))
            self._parsed[name] = cached
        return {n: s for n, (_, s) in self._parsed.items() if not isinstance(s, InvalidDocument)}

    @property
    def invalid_runs(self) -> dict[str, str]:
        """The validation error of each run with an invalid configuration, by run name."""
        return {n: str(s) for n, (_, s) in self._parsed.items() if isinstance(s, InvalidDocument)}


def read_spec(name: str, config: object) -> RunSpec:
    """Parse the configuration document of run ``name``.

    Raises:
        InvalidDocument: It has an unknown key or an invalid value.
    """
    spec = parse_run_spec(config)
    if spec.name != name:
        raise InvalidDocument(f"name: must match the name of its coordinator node, not {spec.name}")
    return spec
