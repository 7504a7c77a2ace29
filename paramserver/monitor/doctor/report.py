"""Writes the file of ``paramserver doctor --report``, which is meant to be published.

The file holds only versions, properties of the devices, and results. Error messages are the only free
text in it, and `redact` removes from them whatever could be secret, or identify a person or a machine.
"""

from __future__ import annotations

import contextlib
import getpass
import json
import os
import platform
import re
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from paramserver import __version__
from paramserver.base import name_on_destination, write_atomic
from paramserver.errors import NotReady
from paramserver.monitor.doctor.checks.devices import DeviceRecord, check_devices
from paramserver.monitor.doctor.checks.versions import OPTIONAL, REQUIRED, installed, machine
from paramserver.monitor.doctor.findings import Findings
from paramserver_kernels.verify import TOLERANCE

REPORT_FILE = "paramserver-report.json"
FORMAT_VERSION = 1
MIN_SECRET_CHARS = 12
"""The length from which an environment variable's value is taken for a secret, and not for a word."""
_PRIVATE = (
    r"(?:\S*[/\\]\S*)(?:(?: \S+){0,3} \S*[/\\]\S*)*",  # a path, even with a few spaces, or a URL
    r"\S+@\S+",
    r"\b\d{1,3}(?:\.\d{1,3}){3}\b",
    r"(?<![\w:])(?:[0-9a-f]{1,4}:){5,}[0-9a-f]{1,4}|(?<![\w:])[0-9a-f:]*::[0-9a-f:]*(?!\w)",
)
"""The patterns of paths, and of e-mail, IPv4, MAC and IPv6 addresses."""


async def write_report(
    findings: Findings, device: str | None, training: object = None, hosts: Sequence[str] = ()
) -> int:
    """Check every operation on each device, write `REPORT_FILE`, and return the exit code.

    Args:
        findings: Has the problems so far, and gets the further results.
        device: The only OpenCL device to check, or None for all.
        training: The results of training with PyTorch, as JSON values.
        hosts: The SSH hosts of that training. A report on them leaves out this machine's devices.
    """
    records = list[DeviceRecord]()
    if not hosts:
        findings.heading("OpenCL devices (with a cold kernel cache, each takes a few minutes)")
        await check_devices(findings, device, records)
    if device is not None and not records[0].device:  # a typo must not replace a good report
        findings.note(f"{REPORT_FILE} was not written; without --device, it covers every device")
        return findings.end()
    document = {
        "version": FORMAT_VERSION,
        "paramserver": __version__,
        "python": platform.python_version(),
        "machine": machine(),
        "packages": {name: installed(name) for name in (*REQUIRED, *OPTIONAL, "torch")},
        "tolerance": TOLERANCE,
        "devices": [_public(record) for record in records],
        "pytorch": _redact_all(training, hosts),
        "problems": [redact(problem.what, hosts) for problem in findings.problems],
    }
    try:
        write_atomic(Path(REPORT_FILE), json.dumps(document, indent=1).encode())
        findings.ok(f"wrote {REPORT_FILE}; nothing was sent, so please attach it to an issue")
    except NotReady as error:
        findings.problem(str(error))
    return findings.end()


def _public(record: DeviceRecord) -> dict[str, Any]:
    return {
        "device": record.device,
        "failure": redact(record.failure),
        "wrong": {name: redact(reason) for name, reason in record.wrong.items()},
        "errors": record.errors,
        "measurements": [str(one) for one in record.measurements],
    }


def _redact_all(value: object, hosts: Sequence[str]) -> object:
    """Apply `redact` to all text in a JSON value, except for its keys."""
    if isinstance(value, dict):
        return {key: _redact_all(one, hosts) for key, one in value.items()}
    if isinstance(value, list):
        return [_redact_all(one, hosts) for one in value]
    return redact(value, hosts) if isinstance(value, str) else value


def redact(text: str, hosts: Sequence[str] = ()) -> str:
    """Return ``text`` without paths, addresses, the environment's values, or names of hosts and users.

    The second of the SSH ``hosts`` becomes "#2", also in its workers' names. All else becomes "…".
    """
    for value in sorted(os.environ.values(), key=len, reverse=True):
        if len(value) >= MIN_SECRET_CHARS:
            text = text.replace(value, "/")  # as a path, it takes the rest of its word along
    host = socket.gethostname()
    names = [host, host.partition(".")[0]]
    numbers = {}
    for number, destination in enumerate(hosts, 1):
        numbers[destination] = number
        numbers[name_on_destination("", destination).removesuffix("-")] = number
        names.append(destination.removeprefix("ssh://").rpartition("@")[0])
    for name in sorted(numbers, key=len, reverse=True):  # "box" is a part of "box-2"
        text = re.sub(rf"(?<![^\s('\"]){re.escape(name)}(?!\w|\.\w)", f"#{numbers[name]}", text)
    names += numbers
    with contextlib.suppress(KeyError, OSError):  # a container's user may have no name
        names.append(getpass.getuser())
    words = (rf"(?<![a-z0-9]){re.escape(name)}(?![a-z0-9])(?:\.\S+)?" for name in names if name)
    return re.sub("|".join((*_PRIVATE, *words)), _placeholder, text, flags=re.IGNORECASE)


def _placeholder(private: re.Match[str]) -> str:
    """Return the "…" that replaces a private path or address in the report.

    The line and column after the path of a kernel's source file are kept.
    """
    position = re.search(r"\.cl((?::\d+){1,2}:?)$", private[0])
    return f"…{position[1] if position else ''}"
