"""Process-level command line support: error messages, exit codes, standard streams and logging."""

from __future__ import annotations

import atexit
import codecs
import contextlib
import io
import json
import logging
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import typer

from paramserver.base import LineWriter, did_you_mean, echo, escape_controls
from paramserver.cli.signals import Interrupted, exit_by_signal
from paramserver.errors import NotReady, ParamserverError, UserError
from paramserver_kernels.errors import KernelError

UsageError: type[Exception] = next(
    kind for kind in typer.BadParameter.__mro__ if kind.__name__ == "ClickException"
)
"""Click's base exception, looked up indirectly because Typer does not export it."""
EXTRA_ARGUMENTS = "Got unexpected extra argument(s)"
SHARD_OPTIONS = ("--embedded", "--join", "--zookeeper", "--roles", "--config")
"""Options of ``start``. A user who passes one to ``serve`` is told to use ``start`` instead."""


_exit_callbacks: list[Callable[[], None]] = []


def call_at_exit(callback: Callable[[], None]) -> None:
    """Call ``callback`` after the command's last output, without changing the exit code."""
    _exit_callbacks.append(callback)


@contextlib.contextmanager
def _run_exit_callbacks() -> Iterator[None]:
    try:
        yield
    except SystemExit:
        with contextlib.suppress(KeyboardInterrupt):
            while _exit_callbacks:
                _exit_callbacks.pop()()
        raise


@_run_exit_callbacks()
def run_app(app: Callable[..., Any], program: str) -> None:
    """Run a command line app and exit, turning expected errors into a message and an exit code.

    Args:
        app: A Typer app or Click command.
        program: The executable's name, used in help and as the prefix of error messages.
    """
    _open_standard_streams()
    atexit.register(_discard_unwritable_stderr)
    try:
        code = app(prog_name=program, standalone_mode=False)
        raise SystemExit(code if isinstance(code, int) else 0)
    except UsageError as error:
        if type(error).__name__ == "NoArgsIsHelpError":
            raise SystemExit(UserError.exit_code) from None  # Typer has printed the help
        context = getattr(error, "ctx", None)
        path = context.command_path if context is not None else program
        _fail(program, f"{_usage_text(error)}: see `{path} --help`", UserError.exit_code)
    except Interrupted as error:
        exit_by_signal(error.number)
    except KernelError as error:
        _fail(program, str(error), NotReady.exit_code)
    except ParamserverError as error:
        _fail(program, str(error), error.exit_code)
    except MemoryError as error:
        _fail(program, f"out of memory: {error}", NotReady.exit_code)
    except OSError as error:
        # Keep Python from retrying the failed write when it flushes stdout at shutdown.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if isinstance(error, BrokenPipeError):
            raise SystemExit(1) from None  # the reader closed the pipe
        _fail(program, f"system error: {error}", ParamserverError.exit_code)


def _discard_unwritable_stderr() -> None:
    """Drop buffered progress output that has no reader, or Python would exit with status 120."""
    try:
        if sys.stderr is not None and not sys.stderr.closed:
            sys.stderr.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())


def _open_standard_streams() -> None:
    """Reopen closed standard streams as /dev/null, so that no socket gets descriptor 0, 1 or 2.

    Also installs `_escape`, so that printing never fails because of the stream's encoding.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free descriptor: `number`
    codecs.register_error("paramserver", _escape)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="paramserver")


def _escape(
    error: UnicodeEncodeError | UnicodeDecodeError | UnicodeTranslateError,
) -> tuple[str | bytes, int]:
    """Encoding error handler: keep raw file name bytes, and backslash-escape other characters."""
    try:
        return codecs.lookup_error("surrogateescape")(error)
    except UnicodeError:
        return codecs.lookup_error("backslashreplace")(error)


def _usage_text(error: BaseException) -> str:
    """Format a usage error as one line, with a suggested fix."""
    context = getattr(error, "ctx", None)
    kind = type(error).__name__
    text: str = error.format_message() if hasattr(error, "format_message") else str(error)
    text = " ".join(text.partition(", unable to parse")[0].split()).rstrip(".")
    text = text.replace("Input should be", "must be")
    if context is None:
        return text
    params = context.command.get_params(context)
    known = [name for param in params for name in param.opts]
    keys = " (set config keys with --set KEY=VALUE)" if "--set" in known else ""
    option = str(getattr(error, "option_name", ""))
    if option in SHARD_OPTIONS and context.info_name == "serve":
        return f"unknown option {option} (to start a shard, use `paramserver start`)"
    if option == "--listen" and context.info_name == "predict":
        return "unknown option --listen (to serve predictions, use `paramserver serve`)"
    if kind == "NoSuchOption" and option == "--join" and not hasattr(context.command, "commands"):
        return "unknown option --join (this command does not connect to a cluster)"  # not --json
    if kind == "NoSuchOption":
        after = " (options go after the command)" if hasattr(context.command, "commands") else ""
        hint = _key_hint(context, option) or did_you_mean(option, known) or keys or after
        return f"unknown option {option}{hint}"
    if text.endswith("requires an argument"):
        (param,) = (one for one in params if option in one.opts)
        form, _ = param.get_help_record(context) or (f"{option} VALUE", "")
        return f"{option} needs a value{_example(context, option) or f' (use {form})'}"
    if text.startswith(EXTRA_ARGUMENTS):
        extra = text.removeprefix(EXTRA_ARGUMENTS).strip(" ()")
        return f"unexpected argument {extra}{keys if '=' in extra and keys else _example(context)}"
    if kind == "MissingParameter":
        return text + _example(context)
    return text


def _key_hint(context: Any, option: str) -> str:
    """Suggest ``--set`` for an unknown option that is named like a configuration key.

    Only the keys in the command's examples are considered. If none matches, return "".
    """
    keys = re.findall(r"--set ([\w.]+)=", context.command.epilog or "")
    hints = {f"--{key.rpartition('.')[2]}": f" (use --set {key}=VALUE)" for key in keys}
    return hints.get(option, "")


def _example(context: Any, option: str = "") -> str:
    """Return the command's first example that uses ``option`` as an error suffix, or ""."""
    lines = (context.command.epilog or "").splitlines()[1:]  # the first line is the heading
    return next((f" (as in `{line}`)" for line in lines if option in line), "")


def _fail(program: str, text: str, code: int) -> None:
    for handler in logging.getLogger().handlers:
        if isinstance(handler, _LogWriter):
            handler.close()  # flush the log before printing the error
    for line in text.splitlines():
        echo(f"{program}: {line}")
    raise SystemExit(code)


def print_result(document: object, lines: Iterable[str], *, json_: bool) -> None:
    """Print a command's result on stdout: ``document`` for ``--json``, and otherwise ``lines``."""
    for line in [json.dumps(document)] if json_ else lines:
        print(escape_controls(line), flush=True)


def confirm_deletion(what: str, *, yes: bool) -> None:
    """Ask on the terminal before a command deletes data that cannot be recovered.

    Args:
        what: The data, as the object of "delete": "table 'weights' and its checkpoints".
        yes: True if the user has already confirmed with ``--yes``.

    Raises:
        UserError: The user declined, or there is no terminal to ask on.
    """
    if yes:
        return
    if not (sys.stdin and sys.stdin.isatty() and sys.stderr and sys.stderr.isatty()):
        raise UserError(f"this would delete {what} permanently: pass --yes to confirm")
    prompt = f"Delete {escape_controls(what)} permanently? [y/N] "
    print(prompt, end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise UserError("not confirmed, so nothing was deleted")


def start_logging(verbose: bool, *, root: bool = True) -> None:
    """Log to stderr: operator-level messages, plus debug messages if ``verbose``.

    Without ``root``, the root logger is left for a user's script to configure.
    """
    handler = _LogWriter()
    if verbose:
        text = "%(asctime)s %(levelname)s %(name)s: %(message)s"
    else:
        text = "%(asctime)s %(kind)s%(message)s"
        handler.addFilter(_add_level_prefix)
    handler.setFormatter(logging.Formatter(text, "%Y-%m-%d %H:%M:%S"))
    if root:
        logging.basicConfig(level=logging.INFO if verbose else logging.WARNING, handlers=[handler])
    for package in ("paramserver_kernels", "nodes", "paramserver"):
        logger = logging.getLogger(package)
        logger.setLevel(logging.DEBUG if verbose else logging.INFO)
        if not root:
            logger.addHandler(handler)
            logger.propagate = False


class _LogWriter(logging.Handler):
    """Writes to stderr from a thread, so that a blocked terminal cannot stall the peer."""

    def __init__(self) -> None:
        super().__init__()
        self._writer = LineWriter(partial(print, file=sys.stderr, flush=True))

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._writer(escape_controls(self.format(record)))
        except Exception:
            self.handleError(record)

    def close(self) -> None:
        self._writer.close()
        super().close()


def _add_level_prefix(record: logging.LogRecord) -> bool:
    """Set ``record.kind`` to a prefix such as "warning: ", or to "" for INFO and below."""
    record.kind = "" if record.levelno <= logging.INFO else f"{record.levelname.lower()}: "
    return True
