"""Probe drivers and devices in a child process, because a faulty driver can crash or hang a process.

The driver probe only enumerates the devices. Even that can fail, for example if two drivers bundle
conflicting versions of LLVM. The device probe compiles and runs a small kernel and checks its result
(see `self_test`). Both results are cached on disk. The driver probe is cached for each set of installed
drivers, and the device probe for each combination of device, driver and target CPU.

Other packages build their own probes from `cached`, from `run_child` in the parent, and from `answer`
in the child.
"""

import contextlib
import hashlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path

from paramserver_kernels.device import target_cpu
from paramserver_kernels.device.build_lock import BUILD_TIMEOUT, cache_key, file_lock
from paramserver_kernels.device.cache import kernel_cache_directory, write_atomic
from paramserver_kernels.device.discovery import devices, numpy_device
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.interface import ProgressCallback
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.operating_system import kill_group

ICD_DIRECTORY = "/etc/OpenCL/vendors"
"""The directory with one ICD file per installed OpenCL driver."""
SELF_TEST = "paramserver_kernels.device.self_test"
PROBE_TIMEOUT = 40.0
"""The timeout of a probe, in seconds.

A probe normally takes one or two seconds, and longer with a cold disk cache or under load.
"""
FAILURE_TTL = 600.0
"""Seconds for which a failed probe stays cached, provided that another device works."""
PROGRESS_DELAY = 2.0
"""Seconds after which a running probe is reported to the user."""
EXIT_TIMEOUT = 5.0
"""Seconds to wait for a killed child, which may be stuck in a kernel driver."""
NOEXEC_HINT = " (the kernel cache is on a noexec mount: set XDG_CACHE_HOME to another directory)"
MAX_ERROR_LINES = 4
"""Number of trailing stderr lines quoted as the reason for a failure."""
MAX_LINE_LENGTH = 300


@dataclass(frozen=True)
class ProbeResult:
    """The result of testing an OpenCL driver or device in a child process.

    Attributes:
        ok: True if the probe succeeded.
        reason: One-line description of the failure.
        width: SIMD width of the device's compiler, in floats; 1 on non-CPU devices.
        timestamp: Unix time of the probe.
        seconds: The duration of the work that the probe timed, if any.
    """

    ok: bool
    reason: str = ""
    width: int = 1
    timestamp: float = 0.0
    seconds: float = 0.0


def check_drivers(on_progress: ProgressCallback) -> None:
    """Check that the system's drivers can enumerate devices, and cache a success on disk.

    The PoCL wheel is known to work, so nothing is probed if it is the only driver.

    Raises:
        DeviceError: A driver crashed or hung; the message quotes its last output.
    """
    files = icd_files()
    if not files:
        return
    stamps = [(str(file.resolve()), file.lstat().st_mtime_ns) for file in files]
    key = hashlib.sha256(repr((stamps, socket.gethostname())).encode()).hexdigest()[:24]
    marker = kernel_cache_directory() / f"{key}.searched"
    if marker.exists():
        return
    result = run_child(SELF_TEST, "the OpenCL drivers", [], on_progress, PROBE_TIMEOUT)
    if not result.ok:
        raise DeviceError(
            f"OpenCL device enumeration failed: {result.reason}; {faulty_driver_hint()}"
        )
    with contextlib.suppress(OSError):  # caching is best effort
        marker.touch()


def icd_files() -> list[Path]:
    """Return the ICD files of the system's drivers, located as the OpenCL ICD loader does."""
    override = os.environ.get("OCL_ICD_VENDORS") or os.environ.get("OPENCL_VENDOR_PATH")
    location = Path(override or ICD_DIRECTORY)
    return [location] if location.is_file() else sorted(location.glob("*.icd"))


def faulty_driver_hint() -> str:
    """Return advice for the user when a driver crashes or hangs during device enumeration."""
    pyopencl = find_spec("pyopencl")
    bundled = [] if pyopencl is None else Path(str(pyopencl.origin)).parent.glob(".libs/*.icd")
    names = ", ".join(map(str, [*icd_files(), *bundled]))
    return (
        "remove the faulty driver, set OCL_ICD_VENDORS to the ICD file of a working one "
        f'({names}), or set device.select = "numpy"'
    )


def probe_device(
    info: DeviceInfo, on_progress: ProgressCallback, since: float | None = None
) -> ProbeResult:
    """Return the result of a device's self-test, from the cache or else from a new child process.

    A cached failure is used only if it was recorded at or after the Unix time `since`, which defaults
    to `FAILURE_TTL` seconds ago. Each device has its own cache entry, even among identical devices or
    on hosts that share a home directory.
    """
    since = time.time() - FAILURE_TTL if since is None else since

    def run() -> ProbeResult:
        arguments = device_arguments(info)
        return run_child(SELF_TEST, f"device {info.index}", arguments, on_progress, PROBE_TIMEOUT)

    return cached(info, [str(info.index)], since, run, PROBE_TIMEOUT)


def cached(
    info: DeviceInfo,
    key: Sequence[str],
    since: float,
    run: Callable[[], ProbeResult],
    timeout: float,
) -> ProbeResult:
    """Return the cached result of a probe. If there is none, call `run` and cache its result.

    A file lock ensures that only one process on this host runs the probe.

    Args:
        info: The device. Results are kept apart by its name and driver, and by the host.
        key: Whatever else the result depends on.
        since: A failure that was recorded before this Unix time is ignored.
        run: Runs the probe.
        timeout: The seconds that `run` may take, here or in another process.
    """
    name = cache_key(info, "probe", *key, socket.gethostname())
    path = kernel_cache_directory() / f"{name}.probe"
    with file_lock(path.with_suffix(".lock"), f"probing device {info}", timeout + BUILD_TIMEOUT):
        result = _read(path)
        if result is None or not (result.ok or since <= result.timestamp <= time.time()):
            result = run()
            with contextlib.suppress(OSError):  # caching is best effort
                write_atomic(path, json.dumps(asdict(result)).encode())
        return result


def kernel_source_hash() -> str:
    """Return a hash of the kernels and of the code that launches them."""
    root = Path(__file__).parents[1]
    files = sorted([*root.rglob("*.cl"), *root.rglob("*.py")])
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()


def device_arguments(info: DeviceInfo) -> list[str]:
    """Return the arguments with which `find_device` finds a device again in a child process."""
    started = target_cpu.start()
    target = info.target if started.preloaded and info.target else started.name
    return [str(info.index), info.name, target]


def find_device(index: str, name: str, target: str) -> DeviceInfo:
    """Return the device that `device_arguments` described, or raise DeviceError."""
    for info in (*devices(target), numpy_device()):
        if (str(info.index), info.name) == (index, name):
            return info
    raise DeviceError("the device is not visible in a child process")


def _read(path: Path) -> ProbeResult | None:
    try:
        cached = ProbeResult(**json.loads(path.read_text(encoding="utf-8")))
    except OSError, ValueError, TypeError:
        return None
    return cached if type(cached.ok) is bool and type(cached.width) is int else None


def run_child(
    module: str,
    subject: str,
    arguments: Sequence[str],
    on_progress: ProgressCallback,
    timeout: float,
) -> ProbeResult:
    """Test OpenCL in a child process, so that a driver's crash or hang cannot end this process.

    Args:
        module: The module that the child runs. It must call `answer`.
        subject: What is tested, for the messages.
        arguments: The child's command line arguments.
        on_progress: Called with a message if the child is slow.
        timeout: Seconds after which the child is killed.
    """
    start_time = time.monotonic()
    # The child must import this copy of the package. It sees EOF on the pipe if this process dies.
    package_root = str(Path(__file__).parents[2])
    paths = os.pathsep.join(filter(None, (package_root, os.environ.get("PYTHONPATH"))))
    child_end, parent_end = os.pipe()
    try:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", module, *arguments],
            stdin=child_end,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
            env={**os.environ, "PYTHONPATH": paths},
        )
    except BaseException:
        os.close(parent_end)
        raise
    finally:
        os.close(child_end)
    try:
        try:
            out, errors = process.communicate(timeout=PROGRESS_DELAY)
        except subprocess.TimeoutExpired:
            on_progress(f"probing {subject} (first use only, up to {timeout:.0f} s)")
            out, errors = process.communicate(timeout=timeout - PROGRESS_DELAY)
    except subprocess.TimeoutExpired:
        return ProbeResult(False, f"timed out after {timeout:.0f} s", timestamp=time.time())
    finally:
        kill_group(process.pid)  # including any compiler subprocesses
        os.close(parent_end)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=EXIT_TIMEOUT)
    if time.monotonic() - start_time > PROGRESS_DELAY:
        on_progress(f"probed {subject} in {time.monotonic() - start_time:.1f} s")
    with contextlib.suppress(ValueError, TypeError):
        fields = json.loads(out.decode(errors="replace").strip().rpartition("\n")[2])
        return ProbeResult(**fields, timestamp=time.time())
    text = errors.decode(errors="replace")
    lines = [_sanitize(line) for line in text.splitlines() if line.strip()]
    output = f": {' | '.join(lines[-MAX_ERROR_LINES:])}" if lines else ""
    hint = NOEXEC_HINT if "failed to map segment" in text else ""
    return ProbeResult(
        False, f"{_describe_exit(process.returncode)}{output}{hint}", timestamp=time.time()
    )


def answer(test: Callable[..., Mapping[str, object]], timeout: float) -> None:
    """In a child process of `run_child`, run `test` and send its result to the parent.

    `test` is called with the command line arguments.

    `test` returns fields of `ProbeResult`, or raises DeviceError. This process and its compilers end
    when the parent does, and soon after `timeout` seconds at the latest.
    """

    def exit_with_parent() -> None:
        select.select([0], [], [], timeout + 2)
        os.killpg(0, signal.SIGKILL)

    channel = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)  # drivers may print to stdout
    threading.Thread(target=exit_with_parent, daemon=True).start()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(int(timeout) + 5)  # even if a driver never returns
    try:
        result = {"ok": True, **test(*sys.argv[1:])}
    except DeviceError as error:
        result = {"ok": False, "reason": error.reason or str(error)}
    print(json.dumps(result), file=channel, flush=True)


def _sanitize(line: str) -> str:
    """Replace control characters in a line of driver output and truncate it to `MAX_LINE_LENGTH`."""
    plain = "".join(char if char.isprintable() else " " for char in line.strip())
    return plain if len(plain) <= MAX_LINE_LENGTH else f"{plain[:MAX_LINE_LENGTH]}…"


def _describe_exit(status: int) -> str:
    if status >= 0:
        return f"the driver exited with code {status}"
    try:
        return f"the driver crashed with {signal.Signals(-status).name}"
    except ValueError:
        return f"the driver crashed with signal {-status}"
