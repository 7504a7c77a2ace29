"""The environment in which PoCL starts: above all its target CPU, which it may not know.

LLVM names a CPU that is newer than itself after an older one, so that half of the registers lie idle,
or "generic", which PoCL 3.0's own compiler refuses. The levels of the x86-64 psABI
(https://gitlab.com/x86-psABIs/x86-64-ABI) name sets of instructions instead, which a compiler knows for
every CPU. PoCL reads its target from the environment at its start (from 5.0 on, and in Debian's
builds); `paramserver_kernels.device.pip_pocl` gives it to pip's 3.0.

PoCL caches kernels under the CPU that LLVM found, not under the target, and chooses its library of
built-in functions by that CPU alone. So its cache has a folder for each pair of the two, and
`DeviceContext.build` writes both into every kernel's text.
"""

import os
import re
import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from paramserver_kernels.device import pip_pocl
from paramserver_kernels.device.cache import kernel_cache_directory
from paramserver_kernels.errors import DeviceError

NATIVE_CPU = "native"
"""For `device.target_cpu`: the compiler's own detection of the CPU."""

ISA_LEVELS: Mapping[str, frozenset[str]] = {
    "x86-64-v2": frozenset(["cx16", "lahf_lm", "popcnt", "pni", "sse4_1", "sse4_2", "ssse3"]),
    "x86-64-v3": frozenset(["abm", "avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe"]),
    "x86-64-v4": frozenset(["avx512bw", "avx512cd", "avx512dq", "avx512f", "avx512vl"]),
}
"""The flags that each level of the psABI adds, as Linux's /proc/cpuinfo names them."""

_BUILTINS = {"x86-64-v2": "sse41", "x86-64-v3": "avx2", "x86-64-v4": "avx512"}
"""PoCL's libraries of built-in functions; Debian's builds derive the target from the library."""

THREADS, INLINE = ("pthread-", "cpu-"), ("basic-", "cpu-minimal-")
"""Prefixes of PoCL's CPU device and of its device that computes in the calling thread: each before
PoCL 4 and since."""
DEVICES = "pthread cpu cpu-tbb basic cpu-minimal"
"""POCL_DEVICES for both devices; PoCL ignores names that it does not know."""

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+-]*")
_lock = threading.Lock()


@dataclass(frozen=True)
class Started:
    """The state in which this process started PoCL."""

    name: str
    """The target CPU, or `NATIVE_CPU`."""
    foreign: bool
    """True if the program around this package had loaded PoCL before, with its own cache."""


_started: Started | None = None


def validate_cpu_name(name: str, key: str = "device.target_cpu") -> str:
    """Return a CPU's name, or `NATIVE_CPU`, if it is valid; ``key`` is the setting that it came from.

    Raises:
        DeviceError: it is not valid.
    """
    if name != NATIVE_CPU and not _NAME.fullmatch(name):
        raise DeviceError(
            f"{key} = {name!r} is no CPU's name: use one that LLVM knows, such as "
            f'"x86-64-v3", or "{NATIVE_CPU}"'
        )
    return name


def level_of(flags: Iterable[str]) -> str | None:
    """Return the highest psABI level of a CPU with these flags, or None below v2."""
    has, found = set(flags), None
    for level, needed in ISA_LEVELS.items():
        if not needed <= has:
            break
        found = level
    return found


@cache
def host_isa_level() -> str | None:
    """Return the highest level that this machine's CPUs and operating system support.

    Linux omits the flags that it does not support or was told to hide. Returns None if the machine is
    not x86-64 or does not report flags.
    """
    try:
        text = Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    lines = {line for line in text.splitlines() if line.startswith("flags")}
    sets = [set(line.partition(":")[2].split()) for line in lines]
    return level_of(set.intersection(*sets)) if sets else None


def start(target: str | None = None) -> Started:
    """Choose PoCL's target CPU for this process before PoCL starts, and return it.

    ``target`` is a CPU's name or `NATIVE_CPU`; None takes the process's first choice, else the variable
    POCL_LLVM_CPU_NAME, else this machine's level.

    Raises:
        DeviceError: the name is not valid, or this process has started with another.
    """
    global _started
    with _lock:
        if _started is None:
            given = os.environ.get("POCL_LLVM_CPU_NAME")
            asked = "device.target_cpu" if target or not given else "POCL_LLVM_CPU_NAME"
            name = validate_cpu_name(target or given or host_isa_level() or NATIVE_CPU, asked)
            foreign = pip_pocl.is_loaded()
            if name == NATIVE_CPU:
                os.environ.pop("POCL_LLVM_CPU_NAME", None)
            os.environ.update(environment(name, host_isa_level()))
            _started = Started(name, foreign)
        elif target is not None and target != _started.name:
            raise DeviceError(
                f"device.target_cpu = {target!r} comes too late: this process compiles for "
                f"{_started.name!r} already; start another one"
            )
        return _started


def environment(target: str, level: str | None) -> dict[str, str]:
    """Return the environment variables of PoCL's target and cache."""
    name = cache_name(target, level)
    given = os.environ.get("POCL_CACHE_DIR")
    folder = Path(given) if given else kernel_cache_directory() / "pocl"
    if folder.name != name:  # a parent process may have set it already
        folder /= name
    variables = {"POCL_CACHE_DIR": str(folder)}
    if "POCL_DEVICES" not in os.environ:
        variables["POCL_DEVICES"] = DEVICES
    if target != NATIVE_CPU:
        variables["POCL_LLVM_CPU_NAME"] = target
        if target in _BUILTINS and "POCL_KERNELLIB_NAME" not in os.environ:
            variables["POCL_KERNELLIB_NAME"] = _BUILTINS[target]
    return variables


def cache_name(target: str, level: str | None) -> str:
    """Return the name of the cache for ``target`` on a CPU of ``level``."""
    name = target.replace(" ", "-")
    return name if level in (None, target) else f"{name}-on-{level}"
