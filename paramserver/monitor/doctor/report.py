"""Writes the file of ``paramserver doctor --report``, which is meant to be published.

The file holds only versions, properties of the devices, and results. A driver's error messages are the
only free text in it, and `redact` removes from them whatever could identify a person or a machine.
"""

from __future__ import annotations

import contextlib
import getpass
import json
import platform
import re
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

from paramserver import __version__
from paramserver.base import write_atomic
from paramserver.errors import NotReady
from paramserver.monitor.doctor.checks.devices import DeviceRecord, check_devices
from paramserver.monitor.doctor.checks.versions import OPTIONAL, REQUIRED, installed, machine
from paramserver.monitor.doctor.findings import Findings
from paramserver_kernels.verify import TOLERANCE

REPORT_FILE = "paramserver-report.json"
FORMAT_VERSION = 1
_PRIVATE = (
    r"(?:\S*[/\\]\S*)(?:(?: \S+){0,3} \S*[/\\]\S*)*",  # a path, even with a few spaces, or a URL
    r"\S+@\S+",
    r"\b\d{1,3}(?:\.\d{1,3}){3}\b",
    r"(?<![\w:])(?:[0-9a-f]{1,4}:){5,}[0-9a-f]{1,4}|(?<![\w:])[0-9a-f:]*::[0-9a-f:]*(?!\w)",
)
"""The patterns of paths, and of e-mail, IPv4, MAC and IPv6 addresses."""


async def report_devices(device: str | None, output: Callable[[str], None]) -> int:
    """Check every operation on each device, time the main ones, and write `REPORT_FILE`.

    The arguments and the result are those of `run_checks`.
    """
    findings = Findings(output)
    records = list[DeviceRecord]()
    output("Devices (with a cold kernel cache, each takes a few minutes)")
    await check_devices(findings, device, records)
    if device is not None and not records[0].device:  # a typo must not replace a good report
        findings.note(f"{REPORT_FILE} was not written; without --device, it covers every device")
        return findings.end()
    document = {
        "version": FORMAT_VERSION,
        "paramserver": __version__,
        "python": platform.python_version(),
        "machine": machine(),
        "packages": {name: installed(name) for name in (*REQUIRED, *OPTIONAL)},
        "tolerance": TOLERANCE,
        "devices": [_public(record) for record in records],
        "problems": [redact(problem.what) for problem in findings.problems],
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


def redact(text: str) -> str:
    """Return ``text`` with "…" in place of paths, addresses, and the names of this host and user."""
    host = socket.gethostname()
    names = [host, host.partition(".")[0]]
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
