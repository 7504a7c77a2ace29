"""The parts of the Spark launcher that need no Spark."""

from __future__ import annotations

import contextlib
import math
import socket
import time
from collections.abc import Callable, Iterator

import pytest

from paramserver.base.spark_errors import describe_failure
from paramserver.errors import NotReady, UserError
from paramserver.launch.launcher import MAX_LOG_BYTES, PeerStatus
from paramserver.launch.managers.spark.reports import (
    MAX_LINE_BYTES,
    ReportServer,
    TaskReport,
    send,
)
from paramserver.launch.managers.spark.slots import (
    Executor,
    TaskSize,
    choose_executor,
    max_slots,
    task_size,
)

STANDALONE = "spark://host:7077"
DYNAMIC = {"dynamicAllocation.enabled": "true"}


def settings(master: str, others: dict[str, object] | None = None) -> dict[str, str]:
    return {
        f"spark.{key}": str(value) for key, value in {"master": master, **(others or {})}.items()
    }


@pytest.mark.parametrize(
    ("master", "others", "size", "expected"),
    [
        ("local[*]", DYNAMIC, (2, 0), 3),
        ("local-cluster[2,3,1024]", {}, (2, 0), 2),
        ("local-cluster[2,4,1024]", {"executor.cores": 2, "cores.max": 7}, (1, 0), 6),
        ("yarn", {}, (1, 0), 2),
        ("k8s://api", {"executor.instances": 3, "executor.cores": 5}, (2, 0), 6),
        ("yarn", {"executor.cores": 8, "executor.resource.gpu.amount": 1}, (1, 0.4), 4),
        ("yarn", DYNAMIC, (1, 0), math.inf),
        ("yarn", DYNAMIC, (2, 0), 0),
        ("yarn", DYNAMIC | {"dynamicAllocation.maxExecutors": 5}, (1, 0), 5),
        (STANDALONE, {}, (1, 0), None),
        (STANDALONE, {"executor.cores": 1}, (2, 0), 0),
        (STANDALONE, {"cores.max": 9}, (2, 0), 4),
        (STANDALONE, {"cores.max": 9, "executor.cores": 3}, (2, 0), 3),
        (STANDALONE, DYNAMIC, (1, 0), math.inf),
    ],
)
def test_max_slots(
    master: str, others: dict[str, object], size: tuple[int, float], expected: float | None
) -> None:
    executors = [Executor("driver", "here", 7, 0)]
    assert max_slots(settings(master, others), executors, TaskSize(*size)) == expected


def test_task_size() -> None:
    assert task_size(settings("local", {"task.cpus": 4}), 2, 0) == TaskSize(4, 0)
    assert task_size(settings("yarn", {"executor.resource.gpu.amount": 1}), 2, 1) == TaskSize(2, 1)
    with pytest.raises(UserError, match="set spark.task.cpus=2"):
        task_size(settings("local[4]"), 2, 0)
    with pytest.raises(NotReady, match="have no GPUs"):
        task_size(settings("yarn"), 1, 1)


def test_peers_go_to_other_hosts_then_to_other_executors_but_not_to_busy_ones() -> None:
    executors = [Executor(*one) for one in [("0", "a", 2, 0), ("1", "a", 1, 0), ("2", "b", 1, 0)]]
    executors.append(Executor("3", "c", 1, 1))
    taken: list[Executor] = []
    while chosen := choose_executor(settings("yarn"), executors, TaskSize(1, 0), taken):
        taken.append(chosen)
    assert [one.id for one in taken] == ["0", "2", "1", "0"]


def test_a_stack_trace_becomes_its_innermost_message() -> None:
    trace = (
        "An error occurred while calling o1.get.\n"
        ": java.util.concurrent.ExecutionException: Job aborted\n\tat a.B.c(B.scala:1)\n"
        "Caused by: org.apache.spark.api.python.PythonException: Traceback (most recent call last):\n"
        '  File "worker.py", line 1\n'
        "ModuleNotFoundError: No module named 'paramserver'\n\n\tat a.B.c(B.scala:2)\n"
    )
    assert describe_failure(trace) == "No module named 'paramserver'"
    assert describe_failure("JAVA_HOME is not set\n") == "JAVA_HOME is not set"


@pytest.fixture
def server() -> Iterator[ReportServer]:
    with contextlib.closing(ReportServer("127.0.0.1")) as found:
        yield found


def poll_until(server: ReportServer, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        server.poll()


def answer(server: ReportServer, task: socket.socket) -> bytes:
    """Return the server's next byte; empty if it closes the connection."""
    received = []

    def receive() -> bool:
        with contextlib.suppress(BlockingIOError):
            try:
                received.append(task.recv(1, socket.MSG_DONTWAIT))
            except ConnectionResetError:
                received.append(b"")
        return bool(received)

    poll_until(server, receive)
    return received[0]


def connect(server: ReportServer, report: TaskReport) -> socket.socket:
    task = socket.create_connection(("127.0.0.1", server.port))
    send(task, "hello", report.token, "node")
    return task


def test_a_task_reports_its_output_and_exit_code(server: ReportServer) -> None:
    report = server.expect()
    with connect(server, report) as task:
        assert answer(server, task)
        assert report.status == PeerStatus("running", host="node")
        for digit in "0123456789":
            send(task, "output", digit * 8000)
            poll_until(server, lambda digit=digit: report.output.endswith(digit))
        send(task, "exit", 3)
    poll_until(server, lambda: report.status.state == "exited")
    assert report.status == PeerStatus("exited", exit_code=3, host="node")
    assert len(report.output) == MAX_LOG_BYTES


def test_a_retried_task_ends_the_request_and_starts_no_second_peer(server: ReportServer) -> None:
    report = server.expect()
    with connect(server, report) as first:
        assert answer(server, first)
        with connect(server, report) as retry:
            assert not answer(server, retry)
        assert not answer(server, first)
    assert (report.status.state, report.status.exit_code) == ("exited", None)


@pytest.mark.parametrize(
    "data",
    [
        b'["hello", "guess", "node"]\n',
        b'["exit", 0]\n',
        b"\xff\n",
        b"[" * 9999 + b"\n",
        b" " * (MAX_LINE_BYTES + 1),
    ],
    ids=["token", "no hello", "not JSON", "nested", "long"],
)
def test_a_stranger_is_disconnected(server: ReportServer, data: bytes) -> None:
    report = server.expect()
    with socket.create_connection(("127.0.0.1", server.port)) as stranger:
        for start in range(0, len(data), 4096):
            stranger.sendall(data[start : start + 4096])
            server.poll()
        assert not answer(server, stranger)
    assert report.status.state == "pending"
