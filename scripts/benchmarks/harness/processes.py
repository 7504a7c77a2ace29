"""Starts and controls benchmark child processes (child end of the protocol: `channel`)."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

from paramserver.errors import NotReady, from_wire
from paramserver.monitor.doctor.probe_process import ProbeProcess
from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.comparison import Contender
from scripts.benchmarks.harness.machine import wait_until_idle
from scripts.benchmarks.harness.pinning import pinned_command
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings

MAX_LIFETIME = 3600.0
START_TIMEOUT = 120.0
"""Seconds that a child may take to start, allowing for cold kernel and disk caches."""
PREPARE_TIMEOUT = 60.0
BASELINE_PREPARE_TIMEOUT = 600.0
"""Seconds that a baseline may take to prepare; it may compile a network once per thread count."""
MEASURE_TIMEOUT = 60.0


class BenchProcess(ProbeProcess, Contender):
    """Handle to a benchmark child process."""

    def __init__(
        self,
        name: str,
        process: asyncio.subprocess.Process,
        errors: IO[bytes],
        prepare_timeout: float = PREPARE_TIMEOUT,
    ) -> None:
        super().__init__(process, errors, MAX_LIFETIME)
        assert process.stdin is not None
        self._requests = process.stdin
        self._prepare_timeout = prepare_timeout
        self.name = name
        self.address = ""
        self._case = ""

    def __repr__(self) -> str:
        return f"<BenchProcess {self.name}, pid {self.pid}>"

    async def read_reply(self, what: str, timeout: float) -> dict[str, Any]:
        """Return the child's next message.

        Args:
            what: The operation being waited for, named in the timeout error.
            timeout: Seconds to wait.

        Raises:
            ParamserverError: The child reported an error.
            NotReady: The child exited, or the timeout expired.
        """
        try:
            async with asyncio.timeout(timeout):
                message = await self.receive()
        except TimeoutError:
            raise NotReady(f"{self.name}: {what} timed out after {timeout:g} s") from None
        except NotReady as error:
            raise NotReady(f"{self.name}: {error}") from None
        if "error" in message:
            raise from_wire(message["error"], f"{self.name}: {message['text']}", {})
        return message

    async def wait_started(self) -> None:
        """Wait for the child to start, and record its description and address."""
        message = await self.read_reply("startup", START_TIMEOUT)
        self.description = message.get("description", "")
        self.address = message.get("address", "")

    async def request(self, what: str, timeout: float, **request: Any) -> dict[str, Any]:
        """Send a request and return the reply; raises like `read_reply`."""
        with contextlib.suppress(ConnectionError):  # read_reply reports why the child exited
            self._requests.write(json.dumps(request).encode() + b"\n")
            await self._requests.drain()
        return await self.read_reply(what, timeout)

    async def prepare(self, case: Case) -> Prepared:
        """Have the child set up a case and warm up."""
        self._case = case.name
        message = await self.request(
            f"preparing {case.name}", self._prepare_timeout, prepare=case.params
        )
        return Prepared(**message)

    async def measure(self) -> dict[str, float]:
        """Have the child time one round; return seconds per run."""
        return await self.request(f"measuring {self._case}", MEASURE_TIMEOUT)

    async def wait_idle(self) -> None:
        """Wait until the child's threads stop using the CPU."""
        await wait_until_idle(self.pid)


@asynccontextmanager
async def spawn(
    suite: str,
    name: str,
    settings: Settings,
    *,
    ours: bool,
    cores: tuple[int, ...] | None = None,
    prefix: Sequence[str] = (),
    python: Path | None = None,
    **options: Any,
) -> AsyncIterator[BenchProcess]:
    """Start a benchmark child process, which stops when the context or this process exits.

    Args:
        suite: Name of the suite module.
        name: Role of the child, a key of the suite's ``ROLES``.
        settings: Command-line settings.
        ours: True for our code, which gets one thread per core like a peer. False for a baseline,
            which gets an environment without tuning variables.
        cores: CPU cores to pin the child to; by default, all of ``settings.cores``.
        prefix: A command that runs Python, such as ``nsenter``.
        python: The interpreter of a baseline that has an environment of its own. That lacks our
            packages, so it runs the module ``suite`` itself, with the role and the settings.
        **options: JSON values that are added to the child's settings.

    Yields:
        The child, which may still be starting; see `BenchProcess.wait_started`.
    """
    cores = settings.cores if cores is None else cores
    threads = len(set(cores))
    message = {"device": settings.device, "quick": settings.quick, "threads": threads, **options}
    arguments = name, json.dumps(message)
    command = pinned_command(cores, "scripts.benchmarks.harness.child", suite, *arguments)
    if python is not None:
        module = f"scripts.benchmarks.suites.{suite}"
        command = pinned_command(cores, module, *arguments, python=str(python))
    with TemporaryFile() as errors:
        process = await asyncio.create_subprocess_exec(
            *prefix,
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=errors,
            start_new_session=True,
            env=environments.for_ours(threads) if ours else environments.for_baseline(),
        )
        timeout = PREPARE_TIMEOUT if ours else BASELINE_PREPARE_TIMEOUT
        child = BenchProcess(
            f"{suite.rpartition('.')[2]}, process {name}", process, errors, timeout
        )
        try:
            yield child
        except BaseException:
            child.kill()
            raise
        finally:
            await child.end()


class Children(AsyncExitStack):
    """The child processes of a suite, which stop when this context exits."""

    def __init__(self, suite: str, settings: Settings) -> None:
        super().__init__()
        self._suite = suite
        self.settings = settings

    async def start(self, role: str, *, ours: bool = True, **options: Any) -> BenchProcess:
        """Start a child with the options of `spawn`, and wait until it is ready."""
        starting = spawn(self._suite, role, self.settings, ours=ours, **options)
        child = await self.enter_async_context(starting)
        await child.wait_started()
        return child

    async def start_shards(self, replicas: int, **options: Any) -> list[BenchProcess]:
        """Start a cluster with one shard per replica, from the suite's role "shard"."""
        shards: list[BenchProcess] = []
        for index in range(replicas):
            join = shards[0].address if shards else None
            options |= {"peer": f"shard-{index}", "join": join, "replicas": replicas}
            shards.append(await self.start("shard", **options))
        return shards
