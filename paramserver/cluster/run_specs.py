"""The runs asked for, as their configurations say: each version of a document is parsed once."""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.config.untrusted import parse_strict
from paramserver.coordination.documents import Document
from paramserver.errors import InvalidDocument
from paramserver.spec.run import RunSpec


class RunSpecs:
    """The parsed configurations of the runs that were asked for at the last look."""

    def __init__(self) -> None:
        self._parsed: dict[str, tuple[tuple[int, str], RunSpec | InvalidDocument]] = {}

    def __repr__(self) -> str:
        return f"<RunSpecs of {sorted(self._parsed)}>"

    def parse(self, documents: Mapping[str, Document]) -> dict[str, RunSpec]:
        """Return the specifications of the runs whose configuration can be used, by name.

        A document is parsed if it was written since the last call. What is no longer among the
        ``documents`` is forgotten.
        """
        previous, self._parsed = self._parsed, {}
        for name, document in documents.items():
            # A run that is asked for anew under its name begins with version 0 again.
            version = (document.version, document.request)
            cached = previous.get(name)
            if cached is None or cached[0] != version:
                cached = version, _parse(name, document)
            self._parsed[name] = cached
        return {
            name: spec
            for name, (_, spec) in self._parsed.items()
            if not isinstance(spec, InvalidDocument)
        }

    @property
    def invalid_runs(self) -> dict[str, str]:
        """The runs whose configuration cannot be used, and why."""
        return {
            name: str(spec)
            for name, (_, spec) in self._parsed.items()
            if isinstance(spec, InvalidDocument)
        }


def read_spec(name: str, config: object) -> RunSpec:
    """Return the specification in the configuration of run ``name``.

    Raises:
        Unreadable: it has a key that this release does not know, or a wrong value.
    """
    spec = parse_strict(RunSpec, config)
    if spec.name != name:
        raise InvalidDocument(f"name: must be that of its node, not {spec.name}")
    return spec


def _parse(name: str, document: Document) -> RunSpec | InvalidDocument:
    if isinstance(document.value, InvalidDocument):
        return document.value
    try:
        return read_spec(name, document.value)
    except InvalidDocument as error:
        return InvalidDocument(str(error))
