"""The `Launcher` for Spark: one job with one ordinary task per peer.

In barrier mode, or in a shared job, Spark would abort all peers when one of them fails.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from paramserver.base import echo, pluralize, translate_spark_errors
from paramserver.errors import NotReady, UserError
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.children import KILL_TIMEOUT, POLL_INTERVAL, STOP_TIMEOUT
from paramserver.launch.launcher import LaunchJob, PeerStatus
from paramserver.launch.managers.local import LOOPBACK
from paramserver.launch.managers.spark import slots
from paramserver.launch.managers.spark.reports import ReportServer, TaskReport
from paramserver.launch.managers.spark.session import (
    InterruptShield,
    check_running,
    open_context,
)
from paramserver.launch.managers.spark.task import encode_request, run_partition

EXECUTOR_TIMEOUT = 60.0
"""Seconds to wait for another executor, if the settings do not say how many will come."""
QUEUED = PeerStatus("pending", "tasks are queued or starting")


@dataclass(frozen=True, slots=True)
class _Request:
    """The launcher's record of the Spark job that runs one peer.

    It holds the job's `JavaFutureAction`, the latest report of its task, and its preferred executor.
    """

    future: Any
    report: TaskReport
    executor: slots.Executor | None


class SparkLauncher:
    """A `Launcher` for the process's Spark application. It restarts nothing by itself."""

    poll_interval = 0.25

    def __init__(self, job: LaunchJob) -> None:
        self._job = job
        self._context: Any = None
        self._settings: slots.Settings = {}
        self._sizes: dict[str, slots.TaskSize] = {}
        self._host = LOOPBACK
        self._server: ReportServer | None = None
        self._requests: dict[str, _Request] = {}
        self._exit_stack = contextlib.ExitStack()

    def connect(self) -> str:
        """Find or create the Spark application, and check that it has task slots for the peers."""
        job = self._job
        config = self._job.config
        if config.memory is not None:
            raise UserError(
                "Spark reserves memory per executor, not per task: omit --memory, and add the "
                "memory of an executor's peers to spark.executor.memoryOverhead"
            )
        self._context = open_context(config.spark, job.directory, config.queue_timeout)
        with self._calling():
            settings = self._settings = dict(self._context.getConf().getAll())
            if getattr(self._context._gateway, "proc", None) is None:
                self._exit_stack.enter_context(InterruptShield(self._context))
        for name, command in job.commands.items():
            self._sizes[name] = slots.task_size(settings, job.cpus, command.gpus)
        self._check_slots()
        if not slots.is_local(settings):
            self._host = settings["spark.driver.host"].strip("[]")
        return self._host

    def _check_slots(self) -> None:
        """Raise `NotReady` if the application can never have enough task slots for the peers."""
        sizes = sorted(self._sizes.values(), key=lambda size: size.gpus)
        without_gpu = sum(size.gpus < sizes[-1].gpus for size in sizes)
        needs = {sizes[-1]: self._job.min_peers - without_gpu, sizes[0]: self._job.min_peers}
        for size, count in needs.items():
            most = slots.max_slots(self._settings, self._executors(), size)
            if most is None:
                most = self._wait_for_slots(size, count)
            if most < count:
                gpus = f" and {size.gpus:g} GPU" if size.gpus else ""
                raise NotReady(
                    f"the run needs {pluralize(count, 'task slot')} of {size.cpus:g} CPU{gpus} at "
                    f"once, but Spark offers {most:g}: ask for fewer peers or resources, or give "
                    "the application more or larger executors"
                )

    def _wait_for_slots(self, size: slots.TaskSize, count: int) -> int:
        """Return the number of slots once there are ``count``, or no more executors register."""
        patience = min(EXECUTOR_TIMEOUT, self._job.config.queue_timeout)
        seen = -1
        deadline = 0.0
        while True:
            executors = self._executors()
            found = sum(slots.executor_slots(self._settings, one.cores, size) for one in executors)
            if found < count and len(executors) > seen:
                seen = len(executors)
                deadline = time.monotonic() + patience
                echo(f"waiting for Spark's executors: {found} of {pluralize(count, 'task slot')}")
            if found >= count or time.monotonic() > deadline:
                return found
            time.sleep(self.poll_interval)

    def _executors(self) -> list[slots.Executor]:
        with self._calling():  # the public status tracker has neither IDs nor cores
            found = self._context._jsc.sc().statusStore().executorList(True)
            executors = []
            for one in map(found.apply, range(found.size())):
                cores = one.totalCores()
                if cores:
                    host = one.hostPort().rpartition(":")[0]
                    executors.append(slots.Executor(one.id(), host, cores, one.activeTasks()))
            return executors

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        """Submit a job for each peer, with a preference for the least used host."""
        if self._server is None:
            address = self._settings.get("spark.driver.bindAddress", self._host).strip("[]")
            with translate_spark_errors(f"cannot listen on {address} for Spark's tasks"):
                self._server = ReportServer(LOOPBACK if self._host == LOOPBACK else address)
        executors = self._executors()
        for name in names:
            taken = [
                request.executor
                for request in self._requests.values()
                if request.executor is not None and request.report.status.state != "exited"
            ]
            executor = slots.choose_executor(self._settings, executors, self._sizes[name], taken)
            report = self._server.expect()
            command = self._job.commands[name]
            data = encode_request(command, bootstrap, self._host, self._server.port, report.token)
            with self._calling():
                future = self._submit(name, data, executor)
            self._requests[name] = _Request(future, report, executor)

    def _submit(self, name: str, request: bytes, executor: slots.Executor | None) -> Any:
        """Start a job without waiting for it.

        PySpark has neither preferred locations nor asynchronous actions, so this calls the JVM.
        Unlike with `parallelize`, the request and its secret are not written to a file.
        """
        from pyspark import RDD
        from pyspark.resource import ResourceProfileBuilder, TaskResourceRequests
        from pyspark.serializers import NoOpSerializer

        context = self._context
        size = self._sizes[name]
        jvm = context._jvm
        where = [f"executor_{executor.host}_{executor.id}"] if executor else []
        partition = jvm.scala.Tuple2(bytearray(request), jvm.PythonUtils.toSeq(where))
        tag = context._jsc.emptyRDD().classTag()
        source = context._jsc.sc().makeRDD(jvm.PythonUtils.toSeq([partition]), tag).toJavaRDD()
        rdd = RDD(source, context, NoOpSerializer()).mapPartitions(run_partition)
        if size != slots.default_size(self._settings):
            needs = TaskResourceRequests().cpus(int(size.cpus) if size.cpus % 1 == 0 else size.cpus)
            needs = needs.resource("gpu", size.gpus) if size.gpus else needs
            rdd = rdd.withResources(ResourceProfileBuilder().require(needs).build)
        group = f"paramserver-{self._job.name}-{name}"
        context.setJobGroup(group, f"{name} of run {self._job.name}", interruptOnCancel=True)
        try:
            return rdd._jrdd.collectAsync()
        finally:
            context._jsc.clearJobGroup()

    def poll(self) -> Mapping[str, PeerStatus]:
        """Return each peer's status from its task's reports, or from Spark if it has sent none yet."""
        if self._server is None:
            return {}
        live = [one for one in self._requests.values() if one.report.status.state != "exited"]
        self._server.poll()
        for request in live:
            if request.report.status.state == "pending":
                self._check_job(request)
            elif request.report.status.state == "exited" and request.report.status.detail:
                with contextlib.suppress(NotReady), self._calling():
                    request.future.cancel(True)  # or Spark would retry the lost task
        statuses = {name: request.report.status for name, request in self._requests.items()}
        return {name: QUEUED if one.state == "pending" else one for name, one in statuses.items()}

    def _check_job(self, request: _Request) -> None:
        """Mark a peer as exited if its Spark job has ended without any report from its task."""
        try:
            with self._calling("its task failed"):
                if request.future.isDone():
                    request.future.get()
                    request.report.end()
        except NotReady as error:
            hint = ""
            if "No module named 'paramserver" in error.text:
                hint = ": install this version on every executor, in the Python of PYSPARK_PYTHON"
            request.report.output = f"paramserver: {error}{hint}\n"
            request.report.end(error.exit_code, "")

    def logs(self, name: str) -> str:
        """Return the end of the output that a peer's task has forwarded."""
        return self._requests[name].report.output if name in self._requests else ""

    def stop(self) -> None:
        """Tell the tasks to stop their peers, and cancel the jobs that do not end by themselves."""
        requests = self._requests.values()
        self._requests = {}
        running = [one.future for one in requests if one.report.status.state == "running"]
        queued = [one.future for one in requests if one.report.status.state == "pending"]
        with (
            contextlib.suppress(NotReady),
            translate_spark_errors("Spark does not respond"),
            self._exit_stack,
        ):
            try:
                if queued:  # first, or they would take the slots that become free
                    self._cancel(queued, 0.0)
            finally:
                if self._server is not None:
                    self._server.close()
            if running:
                self._cancel(running, STOP_TIMEOUT + KILL_TIMEOUT)

    def _cancel(self, futures: Sequence[Any], grace: float) -> None:
        deadline = time.monotonic() + grace
        with self._calling():
            for future in futures:
                while not future.isDone() and time.monotonic() < deadline:
                    time.sleep(POLL_INTERVAL)
                if not future.isDone():
                    future.cancel(True)

    @contextlib.contextmanager
    def _calling(self, what: str = "a call to Spark failed") -> Iterator[None]:
        with translate_spark_errors(what):
            check_running(self._context)
            yield
