"""Typer command groups with lazily imported subcommands and plain-text help."""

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
    """A subcommand that is imported on first use, to keep startup fast.

    Attributes:
        target: ``module:function`` or ``module:app``.
        summary: One-line description for the command list.
        examples: Lines appended to the command's help; ``{0}`` is the executable's name.
        runs_script: True if everything after its first argument belongs to a script.
    """

    target: str
    summary: str
    examples: str = ""
    runs_script: bool = False

    def load(self, name: str, program: str) -> Any:
        """Import the subcommand and return it as a Click command of the executable ``program``."""
        module, _, attribute = self.target.partition(":")
        # Imported objects live until exit, so scanning them for garbage would waste time.
        gc.disable()
        command = getattr(importlib.import_module(module), attribute)
        gc.freeze()
        gc.enable()
        if isinstance(command, typer.Typer):
            return typer.main.get_command(command)
        app = plain_app()
        epilog = self.examples.format(program) or None
        settings = {**HELP_WIDTH, "allow_interspersed_args": not self.runs_script}
        app.command(name, cls=PlainCommand, epilog=epilog, context_settings=settings)(command)
        return typer.main.get_command(app)


class PlainCommand(TyperCommand):
    """A command whose plain-text help groups options by their ``rich_help_panel``."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, attaching this subcommand's context to usage errors."""
        try:
            return super().parse_args(ctx, args)
        except UsageError as error:
            if getattr(error, "ctx", ctx) is None:
                error.ctx = ctx  # type: ignore[attr-defined]
            raise

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the parts of the usage line, without Typer's braces around required arguments."""
        pieces = super().collect_usage_pieces(ctx)
        return [piece.replace("{", "").replace("}", "") for piece in pieces]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments, the ungrouped options, and then each option group."""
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
    """An executable, or a command that has subcommands.

    Attributes:
        groups: Lazily imported subcommands, by help heading and name.
        aliases: Subcommand names by alias.
    """

    groups: Mapping[str, Mapping[str, LazyCommand]] = {}
    aliases: Mapping[str, str] = {}

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names of all commands."""
        lazy = [name for group in self.groups.values() for name in group]
        return [*lazy, *self.aliases, *self.commands]

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return the subcommand with this name or alias, or None."""
        name = self.aliases.get(cmd_name, cmd_name)
        for group in self.groups.values():
            if name in group:
                return group[name].load(name, ctx.find_root().info_name)
        return self.commands.get(name)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Split ``args`` into name, subcommand and remaining arguments; suggest fixes for typos."""
        known = self.list_commands(ctx)
        if args[0] not in known and not args[0].startswith("-"):
            hint = did_you_mean(args[0], known) or f" (available: {', '.join(sorted(known))})"
            ctx.fail(f"unknown command {args[0]!r}{hint}")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the commands under their headings."""
        other = {name: alias for alias, name in self.aliases.items()}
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
        """Write the subcommands before the options, since users look for them first."""
        self.format_commands(ctx, formatter)
        records = [param.get_help_record(ctx) for param in self.get_params(ctx)]
        _write(formatter, {"Options": [record for record in records if record is not None]})

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        """Write the examples."""
        _write_examples(formatter, self.epilog)


def plain_app(**kwargs: Any) -> typer.Typer:
    """Create a Typer app with plain-text help, which is compact and easy to copy."""
    return typer.Typer(
        add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None, **kwargs
    )


def group_app(summary: str) -> typer.Typer:
    """Create a Typer app for a command that has subcommands."""
    return plain_app(
        cls=CommandGroup, help=summary, no_args_is_help=True, context_settings=HELP_WIDTH
    )


def program(
    summary: str,
    examples: str,
    groups: Mapping[str, Mapping[str, LazyCommand]],
    aliases: Mapping[str, str],
) -> CommandGroup:
    """Build an executable's top-level command, including ``--version``.

    Args:
        summary: Description at the top of the help.
        examples: Lines at the end of the help.
        groups: Subcommands by help heading and name.
        aliases: Subcommand names by alias.
    """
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
    """Write example lines unwrapped, so that they can be copied."""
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
    """Declare the top-level options."""
