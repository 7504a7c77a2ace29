"""Try drivers and devices in a child process, because a driver may end or block the process it is in.

The first trial searches for devices: some drivers fail already then, such as two that bring LLVM. The
second one builds, runs and checks a small kernel on one device: a driver may refuse every program,
crash or hang, and its compiler's messages say why. Results are kept on disk: the first for a set of
drivers, the second for a device, its driver and its target CPU.
"""

import contextlib
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path

from paramserver_kernels.device import target_cpu
from paramserver_kernels.device.build_lock import exclusive, key_of
from paramserver_kernels.device.cache import kernel_cache_directory, write_whole
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.interface import ProgressCallback
from paramserver_kernels.errors import DeviceError

VENDORS = "/etc/OpenCL/vendors"
"""The folder in which the system's drivers are named, one a file."""
PROBE_TIMEOUT = 40.0
"""Most seconds of a trial: usually one or two, more on a cold disk or a busy machine."""
KEPT_FAILURE = 600.0
"""Seconds for which a failure counts while another device works."""
PROGRESS_DELAY = 2.0
"""Seconds after which a trial is reported."""
NO_EXECUTION = (
    " (the cache of kernels lies on a disk mounted noexec, which executes nothing: set XDG_CACHE_HOME "
    "to another folder)"
)
WORDS = 4
"""Last lines of a driver's output that are kept as the reason of a failure."""
MAX_LINE = 300


@dataclass(frozen=True)
class ProbeResult:
    """The result of a trial; ``reason`` is one line about a failure."""

    works: bool
    reason: str = ""
    width: int = 1
    """Floats in the widest instructions of the device's compiler; 1 on devices other than CPUs."""
    when: float = 0.0
    """Seconds since 1970."""


def check_drivers(on_progress: ProgressCallback) -> None:
    """Check once that the system's drivers survive a search for devices. pip's own driver does.

    Raises:
        DeviceError: one of them does not; the text has its last words.
    """
    files = driver_files()
    if not files:
        return
    about = [(str(file.resolve()), file.lstat().st_mtime_ns) for file in files]
    key = hashlib.sha256(repr((about, socket.gethostname())).encode()).hexdigest()[:24]
    searched = kernel_cache_directory() / f"{key}.searched"
    if searched.exists():
        return
    found = _run("the OpenCL drivers", [], on_progress)
    if not found.works:
        raise DeviceError(
            f"the search for OpenCL devices fails: {found.reason}; {faulty_driver_hint()}"
        )
    with contextlib.suppress(OSError):  # the next process then searches again
        searched.touch()


def driver_files() -> list[Path]:
    """Return the files that name the system's drivers, as OpenCL's loader looks for them."""
    given = os.environ.get("OCL_ICD_VENDORS") or os.environ.get("OPENCL_VENDOR_PATH")
    place = Path(given or VENDORS)
    return [place] if place.is_file() else sorted(place.glob("*.icd"))


def faulty_driver_hint() -> str:
    """Return what to do if a driver ends or blocks every search for devices."""
    pyopencl = find_spec("pyopencl")
    shipped = [] if pyopencl is None else Path(str(pyopencl.origin)).parent.glob(".libs/*.icd")
    names = ", ".join(map(str, [*driver_files(), *shipped]))
    return (
        "remove the driver that is at fault, set the variable OCL_ICD_VENDORS to the one to use "
        f'({names}), or set device.select = "numpy"'
    )


def probe_device(
    info: DeviceInfo, on_progress: ProgressCallback, since: float | None = None
) -> ProbeResult:
    """Return the result of a device's trial, from disk or else from a new trial.

    A failure on disk counts if it is not older than ``since`` (seconds since 1970), by default
    KEPT_FAILURE ago. Devices of the same model, and hosts that share a home, have separate results.
    """
    since = time.time() - KEPT_FAILURE if since is None else since
    key = key_of(info, "probe", str(info.index), socket.gethostname())
    path = kernel_cache_directory() / f"{key}.probe"
    with exclusive(path.with_suffix(".lock"), f"tries device {info}"):
        kept = _read(path)
        if kept is not None and (kept.works or since <= kept.when <= time.time()):
            return kept
        started = target_cpu.start()
        target = info.target if started.foreign and info.target else started.name
        found = _run(f"device {info}", [str(info.index), info.name, target], on_progress)
        with contextlib.suppress(OSError):  # the next process then tries again
            write_whole(path, json.dumps(asdict(found)).encode())
        return found


def _read(path: Path) -> ProbeResult | None:
    try:
        kept = ProbeResult(**json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError):
        return None
    return kept if type(kept.works) is bool and type(kept.width) is int else None


def _run(what: str, arguments: Sequence[str], on_progress: ProgressCallback) -> ProbeResult:
    """Run the child, end it at its timeout, and return its result or its failure."""
    began = time.monotonic()
    # The child imports this very package. Its end of the lifeline closes however this process ends.
    home = str(Path(__file__).parents[2])
    paths = os.pathsep.join(filter(None, (home, os.environ.get("PYTHONPATH"))))
    lifeline, held = os.pipe()
    try:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "paramserver_kernels.device.self_test", *arguments],
            stdin=lifeline,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
            env={**os.environ, "PYTHONPATH": paths},
        )
    except BaseException:
        os.close(held)
        raise
    finally:
        os.close(lifeline)
    try:
        try:
            out, errors = process.communicate(timeout=PROGRESS_DELAY)
        except subprocess.TimeoutExpired:
            on_progress(f"trying {what}: {PROBE_TIMEOUT:.0f} s at most, once")
            out, errors = process.communicate(timeout=PROBE_TIMEOUT - PROGRESS_DELAY)
    except subprocess.TimeoutExpired:
        return ProbeResult(False, f"no result within {PROBE_TIMEOUT:.0f} s", when=time.time())
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # with the compilers that it started
        os.close(held)
        process.communicate()
    if time.monotonic() - began > PROGRESS_DELAY:
        on_progress(f"tried it in {time.monotonic() - began:.1f} s")
    with contextlib.suppress(ValueError, TypeError):
        told = json.loads(out.decode(errors="replace").strip().rpartition("\n")[2])
        return ProbeResult(**told, when=time.time())
    text = errors.decode(errors="replace")
    words = [shown(line) for line in text.splitlines() if line.strip()]
    said = f": {' | '.join(words[-WORDS:])}" if words else ""
    hint = NO_EXECUTION if "failed to map segment" in text else ""
    return ProbeResult(False, f"{_ending(process.returncode)}{said}{hint}", when=time.time())


def shown(line: str) -> str:
    """Return a driver's line without control characters, MAX_LINE characters at most."""
    plain = "".join(one if one.isprintable() else " " for one in line.strip())
    return plain if len(plain) <= MAX_LINE else f"{plain[:MAX_LINE]}…"


def _ending(status: int) -> str:
    if status >= 0:
        return f"the driver ended the process with exit code {status}"
    try:
        return f"the driver ended the process by {signal.Signals(-status).name}"
    except ValueError:
        return f"the driver ended the process by signal {-status}"
