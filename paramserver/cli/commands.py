"""Builds the tree of commands, and imports a command only when the user runs it.

Importing all commands would take seconds, so the list of commands in ``--help`` is made from the
summaries in the tree. Typer renders all help pages.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import gc
import importlib
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import typer
from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

from paramserver import __version__
from paramserver.base import describe_repeated, did_you_mean, echo
from paramserver.cli.console import UsageError


class Command(NamedTuple):
    """A command that is imported on first use.

    Attributes:
        target: Its function, as ``module:function``. The docstring is the command's help, and may end
            with ``Examples:`` of up to 78 characters each, which fit 80 columns. A parameter whose type
            is a dataclass stands for the options that are its fields. An argument needs a metavar. An
            argument that takes several words is hidden from the generated help and described in the
            docstring, because Typer would list it with its Python type.
        summary: One line for the list of commands.
        takes_script: True if all after its first argument, or from ``-m`` on, is a script's.
    """

    target: str
    summary: str
    takes_script: bool = False

    def load(self, name: str) -> Any:
        """Import the command, and return it as a Click command."""
        module, _, attribute = self.target.partition(":")
        with importing():
            function = getattr(importlib.import_module(module), attribute)
        text, heading, examples = inspect.cleandoc(function.__doc__).partition("Examples:\n")
        if name == "node":
            examples = examples.replace("paramserver worker", name)
        app = typer.Typer(add_completion=False, rich_markup_mode="rich")
        app.command(
            name,
            cls=_Command,
            # Typer keeps the docstring's line breaks, which do not fit a narrow terminal.
            help=re.sub(r"(?<=\S)\n(?=\S)", " ", text),
            epilog=heading + textwrap.dedent(examples),
            context_settings={"allow_interspersed_args": not self.takes_script},
        )(_expand_option_groups(function))
        return typer.main.get_command(app)


class CommandGroup(NamedTuple):
    """An executable, or a command that has subcommands.

    Attributes:
        summary: The text at the top of the help, and in the list of commands.
        sections: The subcommands, by heading and name.
        default: The subcommand that runs if none is named. Without one, the help is printed.
    """

    summary: str
    sections: Mapping[str, Mapping[str, Command | CommandGroup]]
    default: str | None = None

    @property
    def commands(self) -> dict[str, Command | CommandGroup]:
        """The subcommands of all sections, by name."""
        return {name: one for section in self.sections.values() for name, one in section.items()}

    def load(self, name: str) -> Any:
        """Return the group as a Click command, without importing its subcommands."""
        return _Group(name, self)


class _Command(TyperCommand):
    """A command that warns of repeated options, and whose help shows arguments as metavars."""

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the parameters, including ``--help``."""
        return _without_flag_types(super().get_params(ctx))

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the words of the usage line. Typer would put required arguments in braces."""
        arguments = [one for one in self.params if isinstance(one, TyperArgument)]
        return [
            "[OPTIONS]",
            *(f"{a.metavar}" if a.required else f"[{a.metavar}]" for a in arguments),
        ]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments. A usage error gets the context, so that it can name the command."""
        try:
            if not ctx.allow_interspersed_args:
                args = self._end_options_at_module(ctx, args)
            self._check_repeated_options(ctx, args)
            return super().parse_args(ctx, args)
        except UsageError as error:
            error.ctx = ctx  # type: ignore[attr-defined]
            raise

    def _end_options_at_module(self, ctx: Any, args: list[str]) -> list[str]:
        """Insert ``--`` before a ``-m`` that stands for the script, so that it ends the options."""
        if "-m" not in args:
            return args
        before = args[: args.index("-m")]
        given = self.make_parser(ctx).parse_args(list(before))[0]
        has_script = any(
            given.get(str(p.name)) for p in self.params if isinstance(p, TyperArgument)
        )
        if has_script or "--" in before:
            return args
        return [*before, "--", *args[len(before) :]]

    def _check_repeated_options(self, ctx: Any, args: list[str]) -> None:
        """Warn of several values for an option that takes one, since Click keeps only the last."""
        parser = self.make_parser(ctx)
        single = [
            copy.copy(p) for p in self.params if isinstance(p, TyperOption) and not p.multiple
        ]
        for option in single:
            option.multiple = True
            option.add_to_parser(parser, ctx)
        given = parser.parse_args(list(args))[0]
        for option in single:
            values = given.get(str(option.name), ())
            for ignored in dict.fromkeys(value for value in values if value != values[-1]):
                name = "/".join(option.opts + option.secondary_opts)
                echo(describe_repeated(name, ignored, values[-1]))


class _Group(TyperGroup):
    """A command group that imports a subcommand only when the user invokes it.

    Its help lists placeholder commands, which have only a name and a summary.
    """

    def __init__(self, name: str, group: CommandGroup) -> None:
        self._group = group
        super().__init__(
            name=name,
            commands=[
                TyperCommand(word, help=command.summary, rich_help_panel=heading)
                for heading, section in group.sections.items()
                for word, command in section.items()
            ],
            help=group.summary,
            no_args_is_help=True,
            rich_markup_mode="rich",
        )

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the parameters, including ``--help``."""
        return _without_flag_types(super().get_params(ctx))

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, after inserting the default subcommand if they name none."""
        unnamed = not args or (args[0].startswith("-") and args[0] != "--help")
        default = [self._group.default] if self._group.default and unnamed else []
        return super().parse_args(ctx, [*default, *args])

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Return the subcommand's name, the loaded subcommand, and its arguments."""
        name = args[0]
        commands = self._group.commands
        if name not in commands:
            nested = [
                f" (did you mean {word} {name}?)"
                for word, one in commands.items()
                if isinstance(one, CommandGroup) and name in one.commands
            ]
            hint = nested[0] if nested else did_you_mean(name, [*commands])
            ctx.fail(f"unknown command {name!r}{hint}")
        return name, commands[name].load(name), args[1:]


def _without_flag_types(params: list[Any]) -> list[Any]:
    """Give each flag an empty metavar, so that the help does not show it as taking ``<bool>``."""
    for param in params:
        if isinstance(param, TyperOption) and param.is_flag:
            param.metavar = ""
    return params


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Spare the garbage collector the objects that are created within, because they live until exit."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def add_version_option(command: Any) -> Any:
    """Give an executable's Click command the option ``--version``, and return the command."""

    def show(requested: bool) -> None:
        if requested:
            print(f"paramserver {__version__}")
            raise typer.Exit

    # Typer builds options only from the parameters of a function.
    option = typer.Option(
        False,
        "--version",
        callback=show,
        is_eager=True,
        expose_value=False,
        help="Print the version.",
    )
    app = typer.Typer(add_completion=False)
    app.command()(lambda version=option: None)
    command.params += typer.main.get_command(app).params
    return command


def _expand_option_groups(function: Callable[..., None]) -> Callable[..., None]:
    """Return ``function`` as Typer needs it: with a parameter for each field of its dataclasses."""
    parameters: list[inspect.Parameter] = []
    groups = {}
    for parameter in inspect.signature(function, eval_str=True).parameters.values():
        kind = parameter.annotation
        if isinstance(kind, type) and dataclasses.is_dataclass(kind):
            groups[parameter.name] = kind
            parameters += inspect.signature(kind, eval_str=True).parameters.values()
        else:
            parameters.append(parameter)

    def command(**arguments: Any) -> None:
        for name, kind in groups.items():
            fields = dataclasses.fields(kind)
            arguments[name] = kind(**{field.name: arguments.pop(field.name) for field in fields})
        function(**arguments)

    keywords = [one.replace(kind=one.KEYWORD_ONLY) for one in parameters]
    command.__annotations__ = {one.name: one.annotation for one in keywords}
    command.__signature__ = inspect.Signature(keywords)  # type: ignore[attr-defined]
    return command
