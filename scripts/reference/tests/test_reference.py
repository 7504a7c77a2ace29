"""The committed reference is that of this code, and is complete."""

from nodes.cli.main import PARAMSERVER
from paramserver.cli import CommandGroup
from scripts.reference.pages import ROOT, entries, stale_pages


def test_the_generated_text_is_current() -> None:
    assert not list(stale_pages()), "run scripts/docs update"


def test_every_command_is_described_once() -> None:
    names = []
    for name, command in PARAMSERVER.commands.items():
        is_group = isinstance(command, CommandGroup)
        names += [f"{name} {inner}" for inner in command.commands] if is_group else [name]
    page = (ROOT / "docs/reference/options.md").read_text()
    assert sorted(entries(page, "commands")) == sorted(names)
