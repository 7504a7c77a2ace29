"""The worker's role of a peer: opens the device, and works on whatever run the cluster has."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from nodes.data import load_dataset
from nodes.pretraining.plan import Pretraining
from nodes.recipe.config import Recipe
from nodes.worker.compute import ModelCompute
from nodes.worker.step import Clip, Local
from paramserver.base.identity import PeerId
from paramserver.base.timing import POLL_INTERVAL
from paramserver.base.waiting import Notifier, cancel_and_wait
from paramserver.base.wording import suppress_echo
from paramserver.client.table import TableClient
from paramserver.config.untrusted import parse_strict
from paramserver.errors import (
    Banned,
    ConfigurationError,
    Evicted,
    NotReady,
    ParamserverError,
    TryAgain,
)
from paramserver.peer.role import RoleHost
from paramserver.spec.run import RunSpec
from paramserver.spec.table import optimizer_spec
from paramserver.training.task import Compute
from paramserver.training.worker.loop import RunWorker
from paramserver.wire.messages.scheduler import Report
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.interface import ProgressCallback
from paramserver_kernels.errors import KernelError
from paramserver_kernels.factory import Engine, open_engine
from paramserver_kernels.optimizer import OptimizerSpec

log = logging.getLogger(__name__)

MAX_REASON = 1000
ATTEMPTS = 20
PAUSE = 0.1
MAX_FUTILE = 16
"""Joins in vain after which the pause before the next one grows no more."""


class WorkerRole:
    """Computes for the cluster.

    ``data_root`` is this machine's folder of data sets, by default the recipe's. ``wrap`` may replace
    the `Compute` of a run. ``memory``, ``target`` and ``tune`` are the configuration's ``device`` keys.
    ``tell`` is called with the parts of a first start that take long.
    """

    name = "worker"

    def __init__(
        self,
        device: str,
        data_root: Path | None = None,
        wrap: Callable[[Compute], Compute] | None = None,
        memory: float | None = None,
        target: str | None = None,
        tune: bool = False,
        tell: ProgressCallback = log.info,
    ) -> None:
        self._select = device
        self._open = partial(
            open_engine, device, memory, target=target, autotune=tune, on_progress=tell
        )
        self._data_root = data_root
        self._wrap = wrap
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="compute")
        self._engine: Engine | None = None
        self._worker: RunWorker | None = None
        self._useful = False
        self._idle = Notifier()
        self._leaving = False

    def __repr__(self) -> str:
        return f"<WorkerRole on {self.device}>"

    @property
    def device(self) -> str:
        """The device's name, once it is open."""
        info: DeviceInfo | None = self._engine.info if self._engine is not None else None
        return info.label if info is not None else f"{self._select} (not open yet)"

    async def prepare(self) -> None:
        """Open the device and build its kernels, on the thread that owns them."""
        loop = asyncio.get_running_loop()
        self._engine = await loop.run_in_executor(self._thread, self._open)

    async def leave(self, seconds: float) -> None:
        """Finish the step under way and leave the run, within so many seconds.

        A scheduler that does not answer is not waited for: others do the step again.
        """
        self._leaving = True
        loop = asyncio.get_running_loop()
        until = loop.time() + seconds
        if self._worker is not None:
            self._worker.leave()
        while not await self._idle.until(lambda: self._worker is None, POLL_INTERVAL):
            unheard = self._worker.unheard if self._worker is not None else False
            if unheard or loop.time() > until:
                why = (
                    "the scheduler does not answer" if unheard else f"it takes beyond {seconds:g} s"
                )
                log.warning("leaving in the middle of a step: %s", why)
                return

    async def run(self, peer: RoleHost) -> None:
        """Work on one run after the other until cancelled.

        A worker that also holds slices keeps serving them after it was barred from a run. One whose
        requests are refused, or whose requests another peer fails at, leaves that run alone.

        Raises:
            Barred: this worker was barred from a run, and holds no slices.
        """
        try:
            done: tuple[str, int] | None = None
            while True:
                run = await peer.runs.next_run(other_than=done)
                if self._leaving:
                    return
                spec = await peer.runs.spec(run)
                if spec is not None:
                    try:
                        await self._work(peer, spec)
                    except Banned as error:
                        if "shard" not in peer.roles:
                            raise
                        log.error("computing no more for this run, still serving slices: %s", error)
                    except ParamserverError as error:
                        log.error("computing no more for run %s: %s", run.name, error)
                done = (run.name, run.attempt)
        finally:
            self._thread.shutdown(wait=False, cancel_futures=True)

    async def _work(self, peer: RoleHost, spec: RunSpec) -> None:
        """Work on one run for as long as the map names it.

        A worker that was dropped though it lives joins anew, as another incarnation: it was frozen, or
        cut off for a while. So does one that could not reach the scheduler. If that happens again and
        again before it has brought any work, as when it cannot reach a shard, it joins less and less
        often.

        Raises:
            Barred: it was dropped for a fault of its own.
        """
        loop = asyncio.get_running_loop()
        try:
            compute, fingerprint = await loop.run_in_executor(self._thread, self._build, spec)
        except Exception as error:  # a run's recipe may be anybody's: it must not end this peer
            foreseen = isinstance(error, ParamserverError | KernelError)
            log.error(
                "cannot work on run %s: %s", spec.name, error, exc_info=None if foreseen else error
            )
            await self._decline(peer, spec, str(error) or type(error).__name__)
            return
        me, futile = peer.me, 0
        while not self._leaving:
            try:
                await self._work_as(me, peer, spec, compute, fingerprint)
                return
            except Banned:
                raise
            except TryAgain as error:
                futile = 0 if self._useful else min(futile + 1, MAX_FUTILE)
                pause = min(spec.timeout * max(2 ** (futile - 1) - 1, 0), spec.recovery_timeout)
                log.warning("%s: joining anew in %g s", error, pause)
                me = PeerId(me.name, max(time.time_ns(), me.incarnation + 1))
                await loop.run_in_executor(self._thread, compute.forget)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await peer.runs.wait_for_end(spec.name, spec.attempt)
                    return

    async def _work_as(
        self, me: PeerId, peer: RoleHost, spec: RunSpec, compute: Compute, fingerprint: str
    ) -> None:
        """Work on one run as one incarnation, for as long as the map names the run."""
        worker = RunWorker(
            spec,
            me,
            self.device,
            self._engine.info.kind if self._engine is not None else "",
            peer.pool,
            TableClient(
                peer.pool,
                peer.maps,
                spec.table_name,
                spec.attempt,
                me,
                timeout=spec.timeout,
            ),
            lambda: peer.runs.address(spec.name),
            compute,
            self._thread,
            fingerprint,
        )
        self._worker = worker
        working = asyncio.create_task(worker.run())
        withdrawn = asyncio.create_task(peer.runs.wait_for_end(spec.name, spec.attempt))
        try:
            await asyncio.wait({working, withdrawn}, return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                finished = working.result()
                log.debug("run %s is over: %s", spec.name, finished.status)
            else:
                log.debug("run %s was withdrawn", spec.name)
        finally:
            for task in (working, withdrawn):
                await cancel_and_wait(task)
            self._worker, self._useful = None, worker.useful
            self._idle.notify()

    async def _decline(self, peer: RoleHost, spec: RunSpec, reason: str) -> None:
        """Tell the scheduler why this worker cannot work; try `ATTEMPTS` times."""
        report = Report(
            run=spec.name,
            worker=peer.me.name,
            incarnation=peer.me.incarnation,
            device=self.device,
            data="",
            wants_work=False,
            number=1,
            fatal_error=" ".join(reason.split()).encode(errors="replace").decode()[:MAX_REASON],
        )
        for _ in range(ATTEMPTS):
            try:
                await peer.pool.request(
                    peer.runs.address(spec.name),
                    report,
                    timeout=spec.timeout,
                    attempt=spec.attempt,
                )
                return
            except Evicted:
                return  # it was told, and the answer was lost
            except ParamserverError as error:
                log.debug("not told yet: %s", error)
                await asyncio.sleep(PAUSE)

    def _build(self, spec: RunSpec) -> tuple[Compute, str]:
        """Load the data and make the model, on the compute thread."""
        if self._engine is None:
            raise NotReady("the worker's device is not open")
        recipe = parse_strict(Recipe, spec.recipe)
        data = recipe.data
        if self._data_root is not None:
            data = data.model_copy(update={"root": self._data_root})
        with suppress_echo():  # the driver says the same to the person who began the run
            dataset = load_dataset(data)
        fingerprint = dataset.fingerprint()
        if spec.data_fingerprint not in ("", fingerprint):
            raise ConfigurationError(
                f"it has other data than the run's (fingerprint {fingerprint}, not "
                f"{spec.data_fingerprint}): give every worker the same data"
            )
        pretraining = Pretraining(recipe.model, recipe.pretrain, dataset)
        model = pretraining.model
        if model.size != spec.table.size:
            raise ConfigurationError(
                f"the recipe's model has {model.size:,} weights, the run's table {spec.table.size:,}"
            )
        train = recipe.train
        microbatch = -(-spec.batch_size * spec.local_steps // spec.table.microbatches)
        compute: Compute = ModelCompute(
            self._engine,
            model,
            dataset,
            seed=spec.seed,
            largest=min(-(-microbatch // spec.local_steps), spec.examples),
            pieces=train.gradient_accumulation_steps,
            clip=Clip(train.clip_value, train.clip_norm),
            local=_local(spec),
            pretraining=pretraining,
        )
        return (self._wrap(compute) if self._wrap is not None else compute), fingerprint


def _local(spec: RunSpec) -> Local | None:
    """Return how a run's workers train between two exchanges; None: they push each gradient."""
    if spec.mode == "gradient":
        return None
    optimizer = (
        optimizer_spec(spec.local_optimizer)
        if spec.local_optimizer is not None
        else OptimizerSpec("sgd")
    )
    return Local(
        optimizer,
        spec.local_steps,
        average=spec.mode == "average",
        weighted=spec.table.consistency == "bsp",
        accrues=spec.mode == "downpour",
    )
