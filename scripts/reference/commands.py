"""Generates the usage, the options and the examples of commands, as ``--help`` has them."""

from __future__ import annotations

from typing import Any

from nodes.cli.main import PARAMSERVER
from scripts.reference.markdown import one_line, prose


def describe_commands(entries: list[str]) -> str:
    """Describe commands; each entry has the words after ``paramserver``, such as ``runs stop``."""
    return "\n\n".join(map(_describe, entries))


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
    records = filter(None, (parameter.get_help_record(context) for parameter in command.params))
    if items := [f"- `{spelling}`: {one_line(text)}" for spelling, text in records]:
        parts.append("\n".join(items))
    if examples := command.epilog.removeprefix("Examples:").strip():
        parts.append(f"```\n{examples}\n```")
    return "\n\n".join(parts)
