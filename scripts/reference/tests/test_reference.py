"""The committed reference is that of this code, and is complete."""

import inspect
import pkgutil

from paramserver.client.connect import Client
from paramserver.client.deltas.stream import DeltaStream
from paramserver.client.sparse import SparseTableClient
from paramserver.client.table import TableClient
from scripts.reference.commands import command_names
from scripts.reference.pages import ROOT, entries, stale_pages


def test_the_generated_text_is_current() -> None:
    assert not list(stale_pages()), "run scripts/docs update"


def test_every_command_is_described_once() -> None:
    page = (ROOT / "docs/reference/options.md").read_text()
    assert sorted(entries(page, "commands")) == sorted(command_names())


def test_a_blocking_call_has_the_arguments_that_its_counterpart_describes() -> None:
    def arguments(cls: type, name: str) -> list[tuple] | None:
        member = getattr(cls, name)
        if isinstance(member, property):
            return None
        return [(p.name, p.kind, p.default) for p in inspect.signature(member).parameters.values()]

    page = (ROOT / "docs/reference/client-api.md").read_text()
    counterparts = Client, TableClient, DeltaStream, SparseTableClient
    for entry, counterpart in zip(entries(page, "members"), counterparts, strict=True):
        path, _, names = entry.partition(":")
        for name in names.split():
            assert arguments(pkgutil.resolve_name(path), name) == arguments(counterpart, name), name
