"""The commands of a program: listed in groups, and imported once they are asked for."""

from __future__ import annotations

import gc
import importlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import typer
from typer.core import TyperCommand, TyperGroup

from paramserver import __version__
from paramserver.base.wording import did_you_mean
from paramserver.cli.console import UsageError

HELP_WIDTH = {"max_content_width": 100}


class LazyCommand(NamedTuple):
    """A command that is imported at its first use: ``module:function``, or ``module:app``.

    ``summary`` is its line in the list of commands. Its own help ends with the lines of ``examples``,
    where {0} stands for the program.
    """

    target: str
    summary: str
    examples: str = ""

    def load(self, name: str, program: str) -> Any:
        """Import the command, and return it as the ``program`` calls it."""
        module, _, attribute = self.target.partition(":")
        # The objects of these modules stay, so collecting garbage among them would waste time.
        gc.disable()
        command = getattr(importlib.import_module(module), attribute)
        gc.freeze()
        gc.enable()
        if isinstance(command, typer.Typer):
            return typer.main.get_command(command)
        app = plain_app()
        epilog = self.examples.format(program) or None
        app.command(name, cls=PlainCommand, epilog=epilog, context_settings=HELP_WIDTH)(command)
        return typer.main.get_command(app)


class PlainCommand(TyperCommand):
    """A command whose help has its options under the headings of their ``rich_help_panel``."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Read the arguments; an error names this command, not the program."""
        try:
            return super().parse_args(ctx, args)
        except UsageError as error:
            if getattr(error, "ctx", ctx) is None:
                error.ctx = ctx  # type: ignore[attr-defined]
            raise

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the parts of the usage line: an argument in brackets may be left out."""
        return [piece.strip("{}") for piece in super().collect_usage_pieces(ctx)]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write arguments first, options without a heading next, then the others."""
        sections: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": []}
        for param in self.get_params(ctx):
            record = param.get_help_record(ctx)
            if record is not None and param.param_type_name == "argument":
                sections["Arguments"].append((param.metavar or record[0], record[1]))
            elif record is not None:
                heading = getattr(param, "rich_help_panel", None) or "Options"
                sections.setdefault(heading, []).append(record)
        _write(formatter, sections)

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        """Write the examples."""
        _write_examples(formatter, self.epilog)


class CommandGroup(TyperGroup):
    """A program, or a command with commands of its own.

    ``groups`` has the commands that are imported late, by heading and name. ``aliases`` has further names
    of some.
    """

    groups: Mapping[str, Mapping[str, LazyCommand]] = {}
    aliases: Mapping[str, str] = {}

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names of all commands."""
        lazy = [name for group in self.groups.values() for name in group]
        return [*lazy, *self.aliases, *self.commands]

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return a command, None if there is none of that name."""
        name = self.aliases.get(cmd_name, cmd_name)
        for group in self.groups.values():
            if name in group:
                return group[name].load(name, ctx.find_root().info_name)
        return self.commands.get(name)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Return the name and the command that ``args`` begin with, and the other arguments."""
        known = self.list_commands(ctx)
        if args[0] not in known and not args[0].startswith("-"):
            hint = did_you_mean(args[0], known) or f" (there are {', '.join(sorted(known))})"
            ctx.fail(f"no command {args[0]!r}{hint}")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the commands under their headings."""
        other = {name: aliases for aliases, name in self.aliases.items()}
        sections: dict[str, list[tuple[str, str]]] = {
            heading: [
                (f"{name}, {other[name]}" if name in other else name, command.summary)
                for name, command in group.items()
            ]
            for heading, group in self.groups.items()
        }
        sections["Commands"] = [
            (name, command.get_short_help_str(formatter.width))
            for name, command in self.commands.items()
        ]
        _write(formatter, sections)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the commands first: they are what a person looks for."""
        self.format_commands(ctx, formatter)
        records = [param.get_help_record(ctx) for param in self.get_params(ctx)]
        _write(formatter, {"Options": [record for record in records if record is not None]})

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        """Write the examples."""
        _write_examples(formatter, self.epilog)


def plain_app(**kwargs: Any) -> typer.Typer:
    """Return an app without frames around its help, so that it is short and can be copied."""
    return typer.Typer(
        add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None, **kwargs
    )


def group_app(summary: str) -> typer.Typer:
    """Return an app for commands below one command, to which they are added."""
    return plain_app(
        cls=CommandGroup, help=summary, no_args_is_help=True, context_settings=HELP_WIDTH
    )


def program(
    summary: str,
    examples: str,
    groups: Mapping[str, Mapping[str, LazyCommand]],
    aliases: Mapping[str, str],
) -> CommandGroup:
    """Return a program with the commands ``groups`` and the option ``--version``."""
    app = plain_app(
        cls=CommandGroup,
        callback=_options,
        help=summary,
        epilog=examples,
        no_args_is_help=True,
        context_settings=HELP_WIDTH,
    )
    group = typer.main.get_command(app)
    assert isinstance(group, CommandGroup)
    group.groups, group.aliases = groups, aliases
    return group


def _write(formatter: Any, sections: Mapping[str, list[tuple[str, str]]]) -> None:
    for heading, records in sections.items():
        if records:
            with formatter.section(heading):
                formatter.write_dl(records)


def _write_examples(formatter: Any, lines: str | None) -> None:
    """Write lines as they are, so that they can be copied."""
    if lines:
        with formatter.section("Examples"):
            formatter.write("".join(f"  {line}\n" for line in lines.splitlines()))


def _version(requested: bool) -> None:
    if requested:
        print(f"paramserver {__version__}")
        raise typer.Exit


def _options(
    version: bool = typer.Option(
        False, "--version", callback=_version, is_eager=True, help="Print the version."
    ),
) -> None:
    """Options of the program itself."""
