"""pytest plugin for all tests: seeds, timeouts with stack dumps, and process leak checks."""

import asyncio
import contextlib
import faulthandler
import fcntl
import gc
import os
import random
import secrets
import signal
import sys
import threading
import time
import traceback
import zlib
from collections.abc import Generator, Iterator
from pathlib import Path
from types import CoroutineType, FrameType
from typing import Any

import hypothesis
import numpy as np
import pytest

from tests.harness.process import wait_for_exit

# Seconds allowed for each phase of a test; override with `@pytest.mark.timeout(seconds)`.
TIMEOUT = 120.0
LONG_TIMEOUT = 900.0
# A main thread stuck inside a C call cannot run signal handlers; exit after these extra seconds.
HARD_TIMEOUT_MARGIN = 30.0
MAX_WORKERS = 5
# Seconds for a process to exit after its test. A peer that is still importing notices nothing.
EXIT_TIMEOUT = 20.0
# Inherited by every process that the tests start, so that reparented orphans can be found.
SESSION_VARIABLE = "PARAMSERVER_TEST_SESSION"
# These legitimately live as long as the test process.
MULTIPROCESSING_HELPERS = ("multiprocessing.resource_tracker", "multiprocessing.forkserver")

DEFAULT_SEED = 0
# The tests that take longest start first, so that the workers finish together.
SLOW_DIRECTORIES = ("end_to_end", "managers", "process", "web")

SEED = pytest.StashKey[int]()
STDERR = pytest.StashKey[int]()

# Hypothesis's limits on time fail spuriously under load, and TIMEOUT already catches hangs. Without a
# parent, the profile would inherit other settings if $CI is set, and those ignore the seed.
hypothesis.settings.register_profile(
    "paramserver",
    parent=hypothesis.settings.get_profile("default"),
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
    database=None,
    print_blob=True,
)
hypothesis.settings.load_profile("paramserver")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--seed", type=_parse_seed, default=DEFAULT_SEED, help="an integer, or 'random'"
    )


def _parse_seed(text: str) -> int:
    return secrets.randbits(32) if text == "random" else int(text)


@pytest.hookimpl(tryfirst=True)  # before Hypothesis reads its seed
def pytest_configure(config: pytest.Config) -> None:
    # An xdist worker parses the arguments again, and so would draw another random seed.
    seed = getattr(config, "workerinput", {}).get("seed", config.option.seed)
    config.stash[SEED] = seed
    config.option.hypothesis_seed = str(seed)  # Hypothesis's plugin ignores the integer 0
    # Capturing is suspended here, so this duplicates the real stderr.
    config.stash[STDERR] = os.dup(2)
    os.environ[SESSION_VARIABLE] = f"{os.getpid()}-{secrets.token_hex(8)}"
    # A DataLoader's worker must not finalize the garbage of earlier tests, whose threads it lacks.
    os.register_at_fork(after_in_child=gc.freeze)
    # The tests already use every core, and idle BLAS threads spin. xdist's workers inherit this.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # So do PyTorch's OpenMP threads, which makes a small model several times slower on busy cores.
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    # Disable kernel autotuning in the processes that the tests start.
    os.environ["PARAMSERVER_DEVICE__TUNE"] = "false"
    # Spread their tiny models over all shards, as large ones are.
    os.environ["PARAMSERVER_CLUSTER__MIN_SLICE_BYTES"] = "4096"
    # Such models would get one peer, which would leave replication and failover untested.
    os.environ["PARAMSERVER_CLUSTER__MIN_AUTO_PEERS"] = "2"
    # A test that kills, drains or counts workers needs all of them in use; see WITH_SPARES.
    os.environ["PARAMSERVER_CLUSTER__MIN_IN_USE"] = "1024"


def pytest_configure_node(node: Any) -> None:
    """Pass the session's seed to an xdist worker."""
    node.workerinput["seed"] = node.config.stash[SEED]


@pytest.hookimpl(tryfirst=True)  # or xdist's own answer would win
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return one worker per core for ``-n logical``, and one more for ``-n auto``.

    The extra worker pays off only if many tests wait for other processes, because every worker
    collects all tests.
    """
    extra = config.option.numprocesses == "auto"
    return min(len(os.sched_getaffinity(0)) + extra, MAX_WORKERS)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide the imported modules and the collected tests from the garbage collector.

    They live until exit. Scanning them would stall each full collection for a third of a second,
    and for longer under load, which is enough to miss the heartbeats of an in-process cluster.
    Collections also become rarer, because simulated clusters allocate millions of short-lived objects.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(5_000)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let only one xdist worker at a time import a test module.

    In a fresh clone, all workers would otherwise rewrite its assertions and compile its imports at the
    same time, instead of loading the bytecode that the first one has written.
    """
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as file:
        with contextlib.suppress(OSError):  # NFS locks only files that are open for writing
            fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the slow suites first."""
    items.sort(key=lambda item: item.path.parent.name not in SLOW_DIRECTORIES)


def pytest_unconfigure(config: pytest.Config) -> None:
    os.close(config.stash[STDERR])


def pytest_report_header(config: pytest.Config) -> str:
    return f"seed: {config.stash[SEED]} (reproduce with --seed {config.stash[SEED]})"


# Seeds


@pytest.fixture
def seed(request: pytest.FixtureRequest) -> int:
    """A per-test seed, derived from the session seed and the test ID."""
    name = request.node.nodeid.encode()
    value = zlib.crc32(name, request.config.stash[SEED] & 0xFFFFFFFF)
    # Shown with a failure.
    print(f"seed {value}")
    return value


@pytest.fixture
def rng(seed: int) -> np.random.Generator:
    """A NumPy random generator, seeded with the `seed` fixture."""
    return np.random.default_rng(seed)


@pytest.fixture(autouse=True)
def _seed_globals(request: pytest.FixtureRequest) -> None:
    random.seed(request.config.stash[SEED])


# Timeouts


class PhaseTimeout(Exception):
    """A test phase timed out; the message has the stack of every thread and asyncio task."""


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None, object, object]:
    return (yield from _run_with_timeout(item, "setup"))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    return (yield from _run_with_timeout(item, "call"))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, object, object]:
    return (yield from _run_with_timeout(item, "teardown"))


def _run_with_timeout(item: pytest.Item, phase: str) -> Generator[None, object, object]:
    """Run a test phase, and interrupt it with `PhaseTimeout` when its timeout expires."""
    __tracebackhide__ = True
    seconds = LONG_TIMEOUT if item.get_closest_marker("long") else TIMEOUT
    if marker := item.get_closest_marker("timeout"):
        seconds = float(marker.args[0])
    report: list[str] = []

    def interrupt(_number: int, frame: FrameType | None) -> None:
        if not report:
            report.append(
                f"{item.nodeid}: {phase} took longer than {seconds:g} s\n{_format_stacks(frame)}"
            )
        # An event loop callback may swallow the exception, so it is raised again in a second. The timer
        # starts only now, because formatting the stacks can take longer than that.
        signal.setitimer(signal.ITIMER_REAL, 1.0)
        raise PhaseTimeout(report[0])

    before = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    faulthandler.dump_traceback_later(
        seconds + HARD_TIMEOUT_MARGIN, exit=True, file=item.config.stash[STDERR]
    )
    try:
        result = yield
    except BaseException as error:
        # This error may be a side effect of a swallowed PhaseTimeout.
        if report and not isinstance(error, PhaseTimeout | KeyboardInterrupt):
            raise PhaseTimeout(report[0]) from error
        raise
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        faulthandler.cancel_dump_traceback_later()
        signal.signal(signal.SIGALRM, before)
    if report:
        raise PhaseTimeout(report[0])
    return result


def _format_stacks(interrupted: FrameType | None) -> str:
    """Return the stacks of all threads, and of the unfinished tasks of all event loops."""
    frames = sys._current_frames()
    if interrupted is not None:
        frames[threading.get_ident()] = interrupted
    lines = []
    for thread in threading.enumerate():
        lines.append(f"\nthread {thread.name!r}\n")
        if thread.ident in frames:
            lines += traceback.format_stack(frames[thread.ident], limit=16)
    for task in _unfinished_tasks():
        lines.append(f"\ntask {task.get_name()!r}\n")
        lines += _await_chain(task.get_coro())
    return "".join(lines)


def _unfinished_tasks() -> list[asyncio.Task[Any]]:
    # `asyncio.all_tasks` covers only one loop; other threads may run their own.
    # `isinstance` would ask each object for its `__class__`, which a dead weak proxy refuses.
    tasks = [one for one in gc.get_objects() if issubclass(type(one), asyncio.Task)]
    return [task for task in tasks if not task.done()]


def _await_chain(coroutine: object) -> list[str]:
    """Return the full await chain of a suspended coroutine; `Task.get_stack` has only its top."""
    lines: list[str] = []
    while isinstance(coroutine, CoroutineType):
        if coroutine.cr_frame is not None:
            lines += traceback.format_stack(coroutine.cr_frame, limit=1)
        coroutine = coroutine.cr_await
    if coroutine is not None:
        lines.append(f"  awaits {coroutine!r}\n")
    return lines


# Processes


@pytest.fixture(scope="session", autouse=True)
def _isolate_state_directory(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Use a temporary XDG_STATE_HOME and data cache, so that tests do not touch the user's own."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))
    os.environ["PARAMSERVER_CACHE_DIR"] = str(tmp_path_factory.mktemp("data-cache"))
    os.environ.pop("PARAMSERVER_CACHE_SIZE", None)


@pytest.fixture(scope="session", autouse=True)
def _no_leaked_processes() -> Iterator[None]:
    """Fail the session if any process that it started, directly or not, outlives it."""
    yield
    _fail_on_leaks(_session_pids())


@pytest.fixture
def no_orphans(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail the requesting test if a process started during the test outlives it."""
    if "zookeeper" in request.fixturenames:
        request.getfixturevalue("zookeeper")  # session-scoped, so not a leak
    before = _session_pids()
    yield
    _fail_on_leaks(_session_pids() - before)


def _session_pids() -> set[int]:
    """Return the PIDs of all descendants of this session, identified by `SESSION_VARIABLE`."""
    mark = f"{SESSION_VARIABLE}={os.environ[SESSION_VARIABLE]}".encode()
    pids = set()
    for entry in Path("/proc").glob("[0-9]*"):
        pid = int(entry.name)
        try:
            if pid == os.getpid() or mark not in _environment(pid).split(b"\0"):
                continue
            if any(helper in _command(pid) for helper in MULTIPROCESSING_HELPERS):
                continue
        except OSError:
            # Another user's process, or one that has just exited.
            continue
        pids.add(pid)
    return pids


def _environment(pid: int) -> bytes:
    """Read a process's environment, retrying while it is briefly empty during exec."""
    proc = Path(f"/proc/{pid}")
    deadline = time.monotonic() + 0.02
    while not (environment := (proc / "environ").read_bytes()) and time.monotonic() < deadline:
        # Raises OSError for kernel threads and zombies, which have no executable.
        os.readlink(proc / "exe")
        os.sched_yield()
    return environment


def _command(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")


def _fail_on_leaks(pids: set[int]) -> None:
    """Give the processes `EXIT_TIMEOUT` to exit; kill the remaining ones and fail, listing them."""
    leaked = []
    for pid in wait_for_exit(sorted(pids), EXIT_TIMEOUT):
        with contextlib.suppress(OSError):  # it has just exited
            leaked.append(f"  {pid}: {_command(pid)}")
            os.kill(pid, signal.SIGKILL)
    if leaked:
        pytest.fail("leaked processes:\n" + "\n".join(leaked))
