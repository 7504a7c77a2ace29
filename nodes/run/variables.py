"""The environment variables that ``--env`` and ``--env-file`` send to a run's peers.

The values may be secrets, and a run's settings are copied into checkpoints, results and trackers. The
settings therefore hold only the names. The values stay in this process's memory, beside its own
environment and not in it: ``--env TMPDIR=/scratch`` is meant for the hosts, not for this command.
"""

from __future__ import annotations

import io
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from paramserver.base import decode_text, echo, join_first
from paramserver.config import LaunchConfig
from paramserver.errors import UserError
from paramserver.launch import LaunchJob

_NAME = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_QUOTED = re.compile(r"""[^=]*=\s*(['"])((?:\\.|[^\\])*?)\1""", re.DOTALL)
_ESCAPED = {"'": re.compile(r"\\(')"), '"': re.compile(r'\\(["\\$`])')}
"""The only characters that a backslash escapes within each kind of quotes."""
_given: dict[str, str] = {}
"""The values from this process's command line, and from the files that it names."""


def read_variables(assignments: Sequence[str], files: Sequence[Path]) -> dict[str, object]:
    """Keep the values of ``--env`` and ``--env-file``, and return the keys that hold their names.

    A later file overrides an earlier one, and ``--env`` overrides all files.

    Raises:
        UserError: A name is invalid, or a file is unreadable or malformed.
    """
    from_files: dict[str, str | None] = {}
    for file in files:
        from_files |= _read_file(file)
    named: dict[str, str | None] = {}
    for text in assignments:
        name, has_value, value = text.partition("=")
        if not _NAME.fullmatch(name):  # the text is not repeated, because it may be a secret
            raise UserError("--env: expected NAME or NAME=VALUE, once for each variable")
        named[name] = value if has_value else None
    _given.clear()
    _given.update({key: text for key, text in (from_files | named).items() if text is not None})
    return {
        "launch.env": list(named) or None,
        "launch.env_files": [str(file.absolute()) for file in files] or None,
        "launch.env_from_files": list(from_files) or None,
    }


def _read_file(file: Path) -> dict[str, str | None]:
    """Return the variables of a .env file. Only a value without quotes has its ``${NAME}`` replaced."""
    from dotenv.parser import parse_stream  # few commands need it
    from dotenv.variables import parse_variables

    try:
        lines = list(parse_stream(io.StringIO(decode_text(file.read_bytes()), newline=None)))
    except OSError as error:
        raise UserError(f"--env-file {file}: {error.strerror}") from None
    except ValueError:
        raise UserError(f"--env-file {file}: it is not text: save it as UTF-8") from None
    values: dict[str, str | None] = {}
    for line in lines:  # python-dotenv would skip a malformed line
        if line.error or "\0" in line.original.string or not _NAME.fullmatch(line.key or "_"):
            raise UserError(f"--env-file {file}: line {line.original.line} is not NAME=VALUE")
        if line.key is None:
            continue
        if line.value is None:
            values[line.key] = None
        elif quoted := _QUOTED.match(line.original.string):
            # `line.value` has the backslashes of "C:\new" and of '\\server' interpreted.
            values[line.key] = _ESCAPED[quoted[1]].sub(r"\1", quoted[2])
        else:
            known = {**os.environ, **values}
            values[line.key] = "".join(one.resolve(known) for one in parse_variables(line.value))
    return values


def sent_variables(launch: LaunchConfig) -> dict[str, str]:
    """Return the variables to send. One that was given no value has that of this process.

    Raises:
        UserError: A variable has no value, or cannot be sent with this cluster manager.
    """
    names = launch.variable_names
    if names and launch.on not in ("local", "ssh"):
        raise UserError(
            f"--env and --env-file work only locally and with --on ssh, because {launch.on} would "
            "record the values: set the variables in that cluster manager"
        )
    if launch.on == "ssh" and "PYTHONPATH" in names:  # a host finds paramserver through its own
        raise UserError(
            "--env and --env-file cannot send PYTHONPATH: set it for this command, and the workers "
            "search their copies of the project's directories in it"
        )
    values = {**os.environ, **_given}
    for name in names:
        if name not in values:
            raise UserError(f"--env {name}: it is not set: export it, or pass --env {name}=VALUE")
    return {name: values[name] for name in names}


def check_variables(job: LaunchJob) -> None:
    """Raise `UserError` if one of the user's variables would undo the assignment of GPUs to workers."""
    for name in job.config.variable_names:
        is_set = any(name in command.environment for command in job.commands.values())
        if is_set and name.endswith("_VISIBLE_DEVICES"):
            raise UserError(
                f"--env {name}: the run sets it to give each worker its own GPU: set it for "
                "this command instead, or choose a host's GPUs with --host-gpus"
            )


def with_variables(job: LaunchJob, variables: Mapping[str, str]) -> LaunchJob:
    """Return ``job`` with ``variables`` in each peer's environment; raises like `check_variables`."""
    check_variables(job)
    commands = {
        peer: replace(command, environment={**command.environment, **variables})
        for peer, command in job.commands.items()
    }
    return replace(job, commands=commands)


def announce_variables(launch: LaunchConfig) -> None:
    """Tell the user that the hosts of a script get only the variables that were named."""
    unsent = "your environment variables"
    if launch.variable_names:
        unsent += f" other than {join_first(launch.variable_names, 8)}"
    echo(f"{unsent} are not sent without --env NAME[=VALUE] or --env-file FILE")


def describe_dropped_variables(before: LaunchConfig, now: LaunchConfig) -> list[str]:
    """Return a warning if the peers of a resumed run lack variables that they had ``before``."""
    dropped = [name for name in before.variable_names if name not in now.variable_names]
    if not dropped:
        return []
    return [
        f"warning: this run was given {join_first(dropped, 8)} before, but not now: if it needs "
        "that, stop it, and repeat its --env or --env-file"
    ]
