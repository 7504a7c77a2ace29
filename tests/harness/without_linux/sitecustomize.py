"""Hides from Python code what Linux has and macOS lacks.

Python imports this module at startup if its directory is in PYTHONPATH. The standard library then lacks
its Linux-only names, there is neither /proc, /sys, prctl nor an abstract socket, and `multiprocessing`
spawns its processes. Native libraries still see Linux. If the environment has the variables of a
`tests.harness.process.Hold`, the workers are also throttled.
"""

import errno
import importlib
import os
import re
import sys
from pathlib import Path
from typing import Any

from tests.harness.linux_names import MODULES, linux_names


def is_psutil_calling() -> bool:
    """On macOS, psutil uses system calls instead of /proc."""
    frame: Any = sys._getframe()
    while frame is not None and not frame.f_globals.get("__name__", "").startswith("psutil"):
        frame = frame.f_back
    return frame is not None


def hide(path: object) -> None:
    is_path = isinstance(path, str | bytes | os.PathLike)
    if is_path and re.match(r"/(proc|sys)(/|$)", os.fsdecode(path)) and not is_psutil_calling():
        raise FileNotFoundError(errno.ENOENT, "hidden", path)


def stat(path: Path, **options: Any) -> os.stat_result:
    """Stand in for `Path.stat`, which raises no audit event."""
    hide(path)
    return os.stat(path, **options)


def refuse(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        hide(arguments[0])
    elif event in ("socket.bind", "socket.connect") and arguments[1][:1] in ("\0", b"\0"):
        raise AssertionError(f"macOS has no abstract socket such as {arguments[1]!r}")
    elif event == "ctypes.dlsym" and arguments[1] == "prctl":
        raise AttributeError("prctl")


for module in MODULES:
    for name in linux_names(module) - {"AF_PACKET"}:  # psutil for Linux needs it
        vars(importlib.import_module(module)).pop(name, None)
os.process_cpu_count = os.cpu_count  # as where there is no affinity
sys.addaudithook(refuse)
Path.stat = stat
importlib.import_module("multiprocessing").set_start_method("spawn")

# Other modules would look for macOS's native libraries, so only this one is told another platform.
operating_system = importlib.import_module("paramserver_kernels.operating_system")
sys.platform = "darwin"
importlib.reload(operating_system)
sys.platform = "linux"

if "HOLD_FILE" in os.environ:
    importlib.import_module("tests.harness.throttled.sitecustomize")
