"""The peer of a script's worker, which runs in a background thread.

The peer starts before the script does. The driver therefore knows that a slow worker is on its way, and
receives the script's output and errors from the beginning.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace

from nodes.frameworks.description import Description
from nodes.frameworks.messages import ScriptDirective, ScriptEnd
from nodes.frameworks.worker.compute import ScriptBackend
from nodes.frameworks.worker.link import DriverLink
from nodes.frameworks.worker.membership import Membership
from nodes.frameworks.worker.output import Output
from paramserver.base import POLL_INTERVAL, cancel_and_wait, root_cause, run_loop
from paramserver.config import SCRIPT_TASK, RunSpec, WorkerScope
from paramserver.errors import ParamserverError, TryAgain, error_class
from paramserver.peer import Peer, watch_lifeline
from paramserver.training import BlobFetcher, Compute, PeerContext, ReportActivity, WorkerRole

log = logging.getLogger(__name__)

REPORT_INTERVAL = 0.2
"""The seconds between two reports before and after training. In training, `POLL_INTERVAL` applies."""
EXIT_TIMEOUT = 10.0
"""The seconds after which the process is terminated if its script has failed or was told to exit."""
LEFT_LOOP_TIMEOUT = 60.0
"""The seconds after which a script that left its loop early is assumed to have used ``break``.

Until then, the script may still be handling an exception, which it would report itself.
"""
LEFT_LOOP = ScriptEnd(
    2,
    "the script left the loop over run.batches() early, so the code after it did not have the final "
    "weights: instead of `break`, pass max_steps= to run.batches()",
)


class _PendingBackend:
    """A `Backend` whose `build` waits until the script has reached its loop and was accepted."""

    def __init__(self) -> None:
        self.device, self.kind = "script", ""
        self._backend: Future[ScriptBackend] = Future()

    def resolve(self, backend: ScriptBackend | None) -> None:
        """Set the backend to which `build` is forwarded, or make `build` fail if ``backend`` is None.

        Only the first call has an effect.
        """
        if backend is None:
            self._backend.cancel()
        elif not self._backend.done():
            self.device, self.kind = backend.device, backend.kind
            self._backend.set_result(backend)

    def open(self) -> None:
        pass

    def build(
        self, spec: RunSpec, report: ReportActivity, blobs: BlobFetcher
    ) -> tuple[Compute, str]:
        report("running the script up to its loop")
        return self._backend.result().build(spec, report, blobs)


class _ScriptRole(WorkerRole):
    """A worker role that can be started and stopped while its peer keeps running."""

    def __init__(self, backend: _PendingBackend, run: str | None) -> None:
        super().__init__(backend, SCRIPT_TASK, run, exit_on_failure=True)
        self._pending = backend
        self._working: asyncio.Task[None] | None = None
        self._started = asyncio.Event()
        self._stopped = False

    def start(self, run: str) -> None:
        self.scope = WorkerScope(SCRIPT_TASK, run)
        self._started.set()

    async def stop(self) -> None:
        """Cancel the worker's task without reporting a failure to the scheduler.

        The scheduler would ban a worker that reported a failure.
        """
        self._stopped = True
        if self._working is not None:
            await cancel_and_wait(self._working)

    async def run(self, peer: PeerContext) -> None:
        try:
            await self._started.wait()
            if not self._stopped:
                working = self._working = asyncio.create_task(super().run(peer))
                await asyncio.wait({working})
                if not working.cancelled():
                    working.result()
        finally:
            await self.stop()
            self._pending.resolve(None)


class WorkerPeer:
    """Connects the script in this process to its run. Call the methods from the script's thread.

    Args:
        membership: The settings with which the peer joins the cluster.
        owned: Whether the process exists for this run only, so that it must exit with the run.

    Attributes:
        output: The script's lines for the driver.
        backend: The script's backend, once it has reached its loop.
        dismissal: How the script must end, if the driver, a signal or a failure has decided that.
        diloco: True if the run's mode is "diloco"; valid once `start` has returned.
    """

    def __init__(self, membership: Membership, *, owned: bool = True) -> None:
        self._membership, self._owned = membership, owned
        self.output = Output()
        self.backend: ScriptBackend | None = None
        self.dismissal: ScriptEnd | None = None
        self.diloco = False
        self._description: Description | None = None
        self._end: ScriptEnd | None = None
        self._ended = self._finishing = False
        self._leave_code: int | None = None
        self._left_at: float | None = None
        self._pending = _PendingBackend()
        self._connected: Future[str] = Future()
        self._thread = threading.Thread(target=self._main, name="paramserver", daemon=True)
        self._loop: asyncio.AbstractEventLoop
        self._role: _ScriptRole
        self._wake = asyncio.Event()

    def start(self) -> str:
        """Join the cluster, and return the run's name once its driver has replied.

        Raises:
            ParamserverError: The cluster or the run cannot be joined.
        """
        self._thread.start()
        return self._connected.result()

    def enter_loop(self, description: Description, backend: ScriptBackend) -> None:
        """Record that the script has reached its loop, so that the peer sends its description."""
        self.output.pause()
        backend.on_close = self._on_loop_end
        self.backend, self._description = backend, description
        if self.dismissal is not None:
            self._abort(self.dismissal)
        self._call(self._wake.set)

    def leave(self, exit_code: int) -> None:
        """Ask the peer to finish the current step and then end the script.

        A signal handler may call this.
        """
        self._leave_code = exit_code
        self._call(self._wake.set)

    def end(self, end: ScriptEnd | None) -> None:
        """Report how the script has ended, unless ``end`` is None, and leave the cluster."""
        if self._ended:
            return
        self.output.pause()
        self._end, self._ended = end, True
        self._call(self._wake.set)
        cluster = self._membership.config.cluster
        while self._thread.is_alive():
            sent = self.output.sent
            self._thread.join(cluster.recovery_timeout + 2 * cluster.timeout)
            if self.output.sent == sent:
                return

    def _on_loop_end(self) -> None:
        """Stop the worker role, and wait until it has stopped.

        `ScriptBackend.close` calls this method before it fails the open request, so that the worker
        does not report that failure to the scheduler.
        """
        stopped = threading.Event()

        async def stop() -> None:
            self._left_at = self._loop.time()
            await self._role.stop()
            stopped.set()

        if threading.current_thread() is not self._thread:  # the garbage collector runs anywhere
            self._call(lambda: asyncio.run_coroutine_threadsafe(stop(), self._loop))
            while not stopped.wait(REPORT_INTERVAL) and self._thread.is_alive():
                pass

    def _call(self, callback: Callable[[], object]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(callback)

    # The background thread

    def _main(self) -> None:
        try:
            run_loop(self._serve())
        except BaseException as error:
            if not self._connected.done():
                self._connected.set_exception(error)
            elif isinstance(error, ParamserverError):
                self._dismiss(ScriptEnd(error.exit_code, str(error)))
            else:
                log.exception("the peer of this script has failed")
                self._dismiss(ScriptEnd(1, f"its peer failed: {error!r}"))

    async def _serve(self) -> None:
        config, me, secret, join, run, lifeline, by_hand = self._membership
        self._loop, self._role = asyncio.get_running_loop(), _ScriptRole(self._pending, run)
        # This peer must never become the leader, because the script may hold the GIL for seconds.
        peer = Peer(
            config,
            me,
            secret,
            role=self._role,
            join=join,
            candidate=False,
            waits_for_coordinator=by_hand,
        )
        gone = ScriptEnd(TryAgain.exit_code, "the launcher exited")
        try:
            async with asyncio.TaskGroup() as group:
                tasks = []
                if lifeline is not None:
                    watching = watch_lifeline(lifeline, lambda: self._dismiss(gone))
                    tasks.append(group.create_task(watching))
                async with peer.running():
                    link = DriverLink(peer, run, self.output)
                    directive = await link.connect()
                    members = peer.coordinator.members
                    if run is None and members.own_info is not None:
                        await members.register(replace(members.own_info, run=directive.run))
                    self._role.start(directive.run)
                    self.diloco = directive.diloco
                    self._connected.set_result(directive.run)
                    peer.view.changes.subscribe(self._wake.set)
                    await self._report(peer, link, group)
                for task in tasks:
                    task.cancel()
        except BaseExceptionGroup as errors:
            raise root_cause(errors) from errors

    async def _report(self, peer: Peer, link: DriverLink, group: asyncio.TaskGroup) -> None:
        """Send periodic reports to the driver and obey its replies, until the script ends."""
        described, draining = False, None
        while self.dismissal is None:
            self._wake.clear()
            if self._ended:
                if self._end is not None:
                    await link.report(end=self._end)
                break
            if self._has_used_break():
                await link.report(end=LEFT_LOOP)
                self._dismiss(LEFT_LOOP)
                break
            if self._leave_code is not None and draining is None:
                log.info("shutting down gracefully")
                draining = group.create_task(self._drain(peer, ScriptEnd(self._leave_code)))
            new = self._description if not described else None
            body = new.model_dump_json(exclude_defaults=True).encode() if new is not None else b""
            directive = await link.report(body)
            described = directive.action != "wait"
            await self._follow(directive, link)
            training = described and link.run in peer.view.map.runs
            if not self.output and self.dismissal is None:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(POLL_INTERVAL if training else REPORT_INTERVAL):
                        await self._wake.wait()
        if draining is not None:
            draining.cancel()

    def _has_used_break(self) -> bool:
        if self.backend is None or self.backend.state != "left" or self._left_at is None:
            return False
        return self._loop.time() - self._left_at > LEFT_LOOP_TIMEOUT

    async def _drain(self, peer: Peer, end: ScriptEnd) -> None:
        await peer.drain()
        self._dismiss(end)

    async def _follow(self, directive: ScriptDirective, link: DriverLink) -> None:
        backend, description = self.backend, self._description
        if directive.action == "exit":
            self._dismiss(ScriptEnd(directive.exit_code, directive.reason))
        elif directive.action == "train" and backend is not None:
            self._pending.resolve(backend)
        elif directive.action == "finish" and not self._finishing and self._leave_code is None:
            assert backend is not None
            assert description is not None
            weights = await link.fetch_weights(description.size)
            rows = await link.fetch_rows() if description.rows else {}
            self._finishing = self.output.recording = True
            backend.finish(weights, rows)

    def _dismiss(self, end: ScriptEnd) -> None:
        """Make the script end, by raising an exception from its loop.

        If the process exists only for this run, it is also terminated after a timeout, in case the
        script is not in its loop or ignores the exception.
        """
        if self._ended or self.dismissal is not None:
            return
        self.dismissal = end
        self._wake.set()
        in_loop = self.backend is not None and not self._finishing
        self._abort(end)
        if self._owned:
            exit_within(EXIT_TIMEOUT if in_loop else REPORT_INTERVAL, end)

    def _abort(self, end: ScriptEnd) -> None:
        if self.backend is not None:
            error = error_class(end.exit_code)(end.error)
            self.backend.abort(SystemExit(end.exit_code) if self._owned else error)


def exit_within(seconds: float, end: ScriptEnd) -> None:
    """Terminate this process after ``seconds``, in case the script or one of its threads goes on."""

    def terminate() -> None:
        if end.error:
            with contextlib.suppress(OSError):
                os.write(2, f"paramserver: {end.error}\n".encode(errors="replace"))
        os._exit(end.exit_code)

    timer = threading.Timer(seconds, terminate)
    timer.daemon = True
    timer.start()
