"""Generates the usage, the options and the examples of commands, as ``--help`` has them."""

from __future__ import annotations

import functools
from collections import Counter
from typing import Any

from nodes.cli.main import PARAMSERVER
from paramserver.cli import CommandGroup
from scripts.reference.markdown import one_line, prose


def describe_commands(entries: list[str]) -> str:
    """Describe commands; each entry has the words after ``paramserver``, such as ``runs stop``."""
    return "\n\n".join(map(_describe, entries))


def describe_shared_options(_entries: list[str]) -> str:
    """Describe the options that `describe_commands` only names."""
    return _list(sorted(_shared_options()))


def command_names() -> list[str]:
    """Return the words after ``paramserver`` for each command."""
    names = []
    for name, command in PARAMSERVER.commands.items():
        if isinstance(command, CommandGroup):
            names += [f"{name} {inner}" for inner in command.commands]
        else:
            names.append(name)
    return names


@functools.cache
def _shared_options() -> set[tuple[str, str]]:
    """Return the `_records` of options that several commands have; for each name, the commonest."""
    counts = Counter(record for name in command_names() for record in _records(_load(name)))
    by_name: dict[str, tuple[str, str]] = {}
    for (spelling, text), count in counts.most_common():
        if count > 1 and spelling.startswith("-"):
            by_name.setdefault(_name(spelling), (spelling, text))
    return set(by_name.values())


def _name(spelling: str) -> str:
    """Return the first long name in a spelling such as ``-o, --output <path>``."""
    return next(word for word in spelling.split() if word.startswith("--"))


def _records(command: Any) -> list[tuple[str, str]]:
    """Return the spelling and the help of a command's arguments and options."""
    context = command.context_class(command)
    return [record for one in command.params if (record := one.get_help_record(context))]


def _list(records: list[tuple[str, str]]) -> str:
    """Describe some of `_records`."""
    return "\n".join(f"- `{spelling}`: {one_line(text)}" for spelling, text in records)


def _load(name: str) -> Any:
    """Return the Click command for the words after ``paramserver``."""
    command: Any = PARAMSERVER
    for word in name.split():
        command = command.commands[word]
    return command.load(name)


def _describe(name: str) -> str:
    """Describe one command."""
    command = _load(name)
    context = command.context_class(command)
    usage = " ".join(["paramserver", name, *command.collect_usage_pieces(context)])
    parts = [f"### {name}", f"```\n{usage}\n```", prose(command.help)]
    records = _records(command)
    if own := [record for record in records if record not in _shared_options()]:
        parts.append(_list(own))
    if shared := [f"`{_name(record[0])}`" for record in records if record not in own]:
        parts.append(f"[Shared options](#shared-options): {', '.join(shared)}.")
    if examples := command.epilog.removeprefix("Examples:").strip():
        parts.append(f"```\n{examples}\n```")
    return "\n\n".join(parts)
