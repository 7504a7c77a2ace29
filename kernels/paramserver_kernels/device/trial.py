"""Try drivers and devices in a child process, because a driver may end or block the process it is in.

The first trial searches for devices: some drivers fail already then, such as two that bring LLVM. The
second one builds, runs and checks a small kernel on one device: a driver may refuse every program,
crash or hang, and its compiler's messages say why. Results are kept on disk: the first for a set of
drivers, the second for a device, its driver and its target CPU.
"""

import contextlib
import hashlib
import json
import math
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from paramserver_kernels.device import target_cpu
from paramserver_kernels.device.build_lock import exclusive, key_of
from paramserver_kernels.device.cache import cache_folder, write_whole
from paramserver_kernels.device.discovery import found_devices
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.errors import DeviceError

if TYPE_CHECKING:
    from paramserver_kernels.device.device import OpenDevice

VENDORS = "/etc/OpenCL/vendors"
"""The folder in which the system's drivers are named, one a file."""
WITHIN = 40.0
"""Most seconds of a trial: usually one or two, more on a cold disk or a busy machine."""
KEPT_FAILURE = 600.0
"""Seconds for which a failure counts while another device works."""
LONG = 2.0
"""Seconds after which a trial is reported."""
SIZE = 64
NO_EXECUTION = (
    " (the cache of kernels lies on a disk mounted noexec, which executes nothing: set XDG_CACHE_HOME "
    "to another folder)"
)
WORDS = 4
"""Last lines of a driver's output that are kept as the reason of a failure."""
MAX_LINE = 300

Tell = Callable[[str], None]
"""Called with a line for a person about each slow step."""


@dataclass(frozen=True)
class Trial:
    """The result of a trial; ``reason`` is one line about a failure."""

    works: bool
    reason: str = ""
    width: int = 1
    """Floats in the widest instructions of the device's compiler; 1 on devices other than CPUs."""
    when: float = 0.0
    """Seconds since 1970."""


def check_drivers(tell: Tell) -> None:
    """Check once that the system's drivers survive a search for devices. pip's own driver does.

    Raises:
        DeviceError: one of them does not; the text has its last words.
    """
    files = driver_files()
    if not files:
        return
    about = [(str(file.resolve()), file.lstat().st_mtime_ns) for file in files]
    key = hashlib.sha256(repr((about, socket.gethostname())).encode()).hexdigest()[:24]
    searched = cache_folder() / f"{key}.searched"
    if searched.exists():
        return
    found = _run("the OpenCL drivers", [], tell)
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


def tried(info: DeviceInfo, tell: Tell, since: float | None = None) -> Trial:
    """Return the result of a device's trial, from disk or else from a new trial.

    A failure on disk counts if it is not older than ``since`` (seconds since 1970), by default
    KEPT_FAILURE ago. Devices of the same model, and hosts that share a home, have separate results.
    """
    since = time.time() - KEPT_FAILURE if since is None else since
    key = key_of(info, "trial", str(info.index), socket.gethostname())
    path = cache_folder() / f"{key}.trial"
    with exclusive(path.with_suffix(".lock"), f"tries device {info}"):
        kept = _read(path)
        if kept is not None and (kept.works or since <= kept.when <= time.time()):
            return kept
        started = target_cpu.start()
        target = info.target if started.foreign and info.target else started.name
        found = _run(f"device {info}", [str(info.index), info.name, target], tell)
        with contextlib.suppress(OSError):  # the next process then tries again
            write_whole(path, json.dumps(asdict(found)).encode())
        return found


def _read(path: Path) -> Trial | None:
    try:
        kept = Trial(**json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError):
        return None
    return kept if type(kept.works) is bool and type(kept.width) is int else None


def _run(what: str, arguments: Sequence[str], tell: Tell) -> Trial:
    """Run the child, end it at its timeout, and return its result or its failure."""
    began = time.monotonic()
    # The child imports this very package. Its end of the lifeline closes however this process ends.
    home = str(Path(__file__).parents[2])
    paths = os.pathsep.join(filter(None, (home, os.environ.get("PYTHONPATH"))))
    lifeline, held = os.pipe()
    try:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "paramserver_kernels.device.trial", *arguments],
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
            out, errors = process.communicate(timeout=LONG)
        except subprocess.TimeoutExpired:
            tell(f"trying {what}: {WITHIN:.0f} s at most, once")
            out, errors = process.communicate(timeout=WITHIN - LONG)
    except subprocess.TimeoutExpired:
        return Trial(False, f"no result within {WITHIN:.0f} s", when=time.time())
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # with the compilers that it started
        os.close(held)
        process.communicate()
    if time.monotonic() - began > LONG:
        tell(f"tried it in {time.monotonic() - began:.1f} s")
    with contextlib.suppress(ValueError, TypeError):
        told = json.loads(out.decode(errors="replace").strip().rpartition("\n")[2])
        return Trial(**told, when=time.time())
    text = errors.decode(errors="replace")
    words = [shown(line) for line in text.splitlines() if line.strip()]
    said = f": {' | '.join(words[-WORDS:])}" if words else ""
    hint = NO_EXECUTION if "failed to map segment" in text else ""
    return Trial(False, f"{_ending(process.returncode)}{said}{hint}", when=time.time())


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


def compute(info: DeviceInfo) -> int:
    """Build, run and check a small kernel in this process; return the width of `Trial`.

    Raises:
        DeviceError: the device fails, or computes a wrong result.
    """
    # Imported here, because it imports pyopencl.
    from paramserver_kernels.device.device import OpenDevice, source

    device = OpenDevice(info)
    program = device.build(source("common.cl", "trial.cl"), {})
    kernel = device.kernel(program, "trial", (None, None, np.int32))
    x = np.linspace(-3, 3, SIZE + 16, dtype=np.float32)
    y = np.zeros_like(x)
    given, result = device.buffer(x.nbytes), device.buffer(y.nbytes)
    device.copy_in(given, 0, x)
    for work in (0.0, math.inf):  # on each of its queues
        kernel((SIZE,), (8,), given, result, SIZE, work=work)
        device.finish()
        _check(device, x, y, result)
    return device.width


def _check(device: "OpenDevice", x: np.ndarray, y: np.ndarray, result: Any) -> None:
    """Compare a result with numpy's, and clear it."""
    device.copy_out(result, 0, y)
    device.finish()
    pairs = x.reshape(-1, 2)[:, ::-1].reshape(-1)
    wanted = np.tanh(x) * 2 + np.exp(pairs)
    if not np.allclose(y, wanted, rtol=1e-4, atol=1e-4):
        worst = int(np.abs(np.nan_to_num(y, nan=np.inf) - wanted).argmax())
        raise DeviceError(
            f"it computes wrongly: {y[worst]:.6g} instead of {wanted[worst]:.6g}: update its driver"
        )
    device.copy_in(result, 0, np.zeros_like(y))
    device.finish()


def _leave_with_parent() -> None:
    """End this process and its compilers when the parent closes stdin."""
    select.select([0], [], [], WITHIN + 2)
    os.killpg(0, signal.SIGKILL)


def _try(index: str, name: str, target: str) -> int:
    """Try a device in this process; return and raise as `compute`."""
    found = next((one for one, _ in found_devices(target) if str(one.index) == index), None)
    if found is None or found.name != name:
        raise DeviceError("it is gone: another process does not find it")
    return compute(found)


def main() -> None:
    """Search for devices, or try one of them, and print the result as a line of JSON."""
    channel = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)  # drivers may print to stdout
    threading.Thread(target=_leave_with_parent, daemon=True).start()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(int(WITHIN) + 5)  # even if a driver never returns
    told: dict[str, object] = {"works": True}
    try:
        if sys.argv[1:]:
            told["width"] = _try(*sys.argv[1:])
        else:
            found_devices()
    except DeviceError as error:
        told = {"works": False, "reason": error.reason or str(error)}
    print(json.dumps(told), file=channel, flush=True)


if __name__ == "__main__":
    main()
