"""Configure PoCL's target CPU and cache directory before PoCL is loaded.

LLVM misidentifies a CPU newer than itself as an older model, leaving half the vector registers
unused. The x86-64 microarchitecture levels (https://gitlab.com/x86-psABIs/x86-64-ABI) name
instruction sets instead and work for every CPU. PoCL reads the target from the environment at startup.

PoCL keys its kernel cache and picks its built-in function library by the detected CPU, not by the
target. So each (target, host level) pair gets its own cache directory, and `DeviceContext.build`
writes both into every program's source.
"""

import os
import re
import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from paramserver_kernels.device.cache import kernel_cache_directory
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.operating_system import cpu_flags, mapped_files

NATIVE_CPU = "native"
"""The value of `device.target_cpu` that leaves CPU detection to the compiler."""

ISA_LEVELS: Mapping[str, frozenset[str]] = {
    "x86-64-v2": frozenset(["cx16", "lahf_lm", "popcnt", "pni", "sse4_1", "sse4_2", "ssse3"]),
    "x86-64-v3": frozenset(["abm", "avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe"]),
    "x86-64-v4": frozenset(["avx512bw", "avx512cd", "avx512dq", "avx512f", "avx512vl"]),
}
"""The CPU flags that each x86-64 microarchitecture level adds to the previous one."""

_BUILTINS = {"x86-64-v2": "sse41", "x86-64-v3": "avx2", "x86-64-v4": "avx512"}
"""The name of PoCL's built-in function library for each x86-64 level.

pip's and Debian's builds of PoCL derive their target CPU from this name, such as "haswell" for v3.
"""

THREADED_PREFIXES = ("pthread-", "cpu-")
"""The name prefixes of PoCL's multithreaded CPU device, before and since PoCL 4."""
INLINE_PREFIXES = ("basic-", "cpu-minimal-")
"""The name prefixes of PoCL's single-threaded CPU device, before and since PoCL 4."""
POCL_DEVICES = "pthread cpu cpu-tbb basic cpu-minimal"
"""The value of the variable POCL_DEVICES that enables PoCL's multi- and single-threaded devices.

It lists their names in several versions of PoCL, which ignores the names that it does not know.
"""

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+-]*")
_lock = threading.Lock()


@dataclass(frozen=True)
class PoclState:
    """Records which CPU this process told PoCL, the OpenCL driver for CPUs, to compile for."""

    name: str
    """The target CPU, or `NATIVE_CPU`."""
    preloaded: bool
    """True if the host application had already loaded PoCL, with its own cache."""


_started: PoclState | None = None


def validate_cpu_name(name: str, key: str = "device.target_cpu") -> str:
    """Return `name` if it is `NATIVE_CPU` or a well-formed LLVM CPU name.

    Args:
        name: The name to validate.
        key: The setting it came from, for the error message.

    Raises:
        DeviceError: The name is malformed.
    """
    if name != NATIVE_CPU and not _NAME.fullmatch(name):
        raise DeviceError(
            f"{key} = {name!r} is not a valid CPU name: use an LLVM name, such as "
            f'"x86-64-v3", or "{NATIVE_CPU}"'
        )
    return name


def isa_level(flags: Iterable[str]) -> str | None:
    """Return the highest x86-64 level that these CPU flags support, or None if below v2."""
    present = set(flags)
    highest = None
    for level, needed in ISA_LEVELS.items():
        if not needed <= present:
            break
        highest = level
    return highest


@cache
def host_isa_level() -> str | None:
    """Return the highest x86-64 level (e.g. "x86-64-v3") that all CPUs and the OS support.

    Linux omits flags that it does not support or that were disabled. Returns None if the machine is
    not x86-64 or reports no flags.
    """
    return isa_level(cpu_flags())


def start(target: str | None = None) -> PoclState:
    """Set PoCL's target CPU for this process. Call this function before PoCL is loaded.

    Args:
        target: An LLVM CPU name or `NATIVE_CPU`. None keeps the target of an earlier call. In the first
            call, None selects POCL_LLVM_CPU_NAME if it is set, and otherwise the host's x86-64 level.

    Returns:
        The configuration in effect.

    Raises:
        DeviceError: The name is invalid, or this process already uses a different target.
    """
    global _started
    with _lock:
        if _started is None:
            configured = os.environ.get("POCL_LLVM_CPU_NAME")
            setting = "device.target_cpu" if target or not configured else "POCL_LLVM_CPU_NAME"
            name = validate_cpu_name(
                target or configured or host_isa_level() or NATIVE_CPU, setting
            )
            preloaded = any("/libpocl" in str(path) for _, path in mapped_files())
            if name == NATIVE_CPU:
                os.environ.pop("POCL_LLVM_CPU_NAME", None)
            os.environ.update(environment(name, host_isa_level()))
            _started = PoclState(name, preloaded)
        elif target is not None and target != _started.name:
            raise DeviceError(
                f"device.target_cpu = {target!r} cannot be applied: this process already "
                f"compiles for {_started.name!r}; start a new process"
            )
        return _started


def environment(target: str, level: str | None) -> dict[str, str]:
    """Return the environment variables that configure PoCL's compiler and its cache."""
    name = cache_name(target, level)
    configured = os.environ.get("POCL_CACHE_DIR")
    directory = Path(configured) if configured else kernel_cache_directory() / "pocl"
    if directory.name != name:  # a parent process may have set it already
        directory /= name
    # Keeps PoCL from adding barriers to loops. Ours are vectorized by hand, and PoCL 7.2 would run the
    # rest of a kernel twice after such a loop in a branch.
    variables = {"POCL_CACHE_DIR": str(directory), "POCL_FORCE_PARALLEL_OUTER_LOOP": "0"}
    if "POCL_DEVICES" not in os.environ:
        variables["POCL_DEVICES"] = POCL_DEVICES
    if target != NATIVE_CPU:
        variables["POCL_LLVM_CPU_NAME"] = target
        if target in _BUILTINS and "POCL_KERNELLIB_NAME" not in os.environ:
            variables["POCL_KERNELLIB_NAME"] = _BUILTINS[target]
    return variables


def cache_name(target: str, level: str | None) -> str:
    """Return the cache directory name for kernels compiled for `target` on a host of `level`."""
    name = target.replace(" ", "-")
    return name if level in (None, target) else f"{name}-on-{level}"
