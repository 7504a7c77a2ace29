"""``serve --follow`` under load, beside a real ``train --follow`` that is killed."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import signal
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.models.forward import MAX_BATCH_ROWS
from tests.harness.command import run_in_process
from tests.harness.process import Running, signal_all, wait_for_exit

RECIPE = """
data.label = "clicked"
data.pipeline = [{ type = "ids", columns = ["user", "ad"] }]
model.layers = [
  { name = "linear", type = "sparse_linear", admit_after = 2 },
  { name = "bag", type = "embedding_bag", units = 4, expire_after = 3 },
  { name = "deep", type = "dense", units = 2, activation = "identity" },
  { type = "add", inputs = ["linear", "deep"] },
]
train = { batch_size = 100, epochs = 1, row_slices = 2 }
follow = { poll = 0.02, settle = 0 }
checkpoint.keep_versions = 1000
device.select = "numpy"
"""
TRAIN = "train live.toml --data events --follow --output live --resume auto --peers 1 --json"
ROWS = [{"user": user, "ad": user % 23} for user in range(MAX_BATCH_ROWS + 100)]
REQUEST_ROWS = 1, 100, len(ROWS)
"""There is one client for each. The first two can share a forward pass, and the last needs two."""


class Load:
    """Clients that post without a pause, and collect the distinct answers of each version."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.answers: dict[int, set[bytes]] = defaultdict(set)
        self.newest = dict.fromkeys(REQUEST_ROWS, 0)
        self.requests = dict.fromkeys(REQUEST_ROWS, 0)
        self.stop = threading.Event()

    def client(self, rows: int) -> None:
        body = json.dumps(ROWS[:rows])
        with contextlib.closing(http.client.HTTPConnection(self._address, timeout=60)) as service:
            while not self.stop.is_set():
                service.request("POST", "/predict", body)
                response = service.getresponse()
                answer = json.load(response)
                assert (response.status, len(answer)) == (200, rows), answer
                (version,) = {one["version"] for one in answer}
                assert version >= self.newest[rows]
                values = [list(one["probabilities"].values()) for one in answer]
                self.answers[version].add(np.array(values, np.float32).tobytes())
                self.newest[rows] = version
                self.requests[rows] += 1


def add_file(home: Path, number: int, rng: np.random.Generator) -> None:
    # A version that changes most rows has no increment, so the first file is the largest.
    rows = rng.integers([len(ROWS), 20, 2], size=(1500 if number == 1 else 60, 3))
    np.savetxt(home / "next", rows, "%d", ",", header="user,ad,clicked", comments="")
    (home / "next").rename(home / f"events/{number:03}.csv")


def kill(trainer: Running) -> None:
    pids = [trainer.process.pid, *trainer.children().values()]
    signal_all(pids, signal.SIGKILL)
    assert not wait_for_exit(pids, 30)


@pytest.mark.parametrize(
    ("versions", "kills"),
    # One gap between the kills is longer than a chain of increments.
    [(6, {4}), pytest.param(200, {5, 6, 30, 61, 130, 131, 160, 190}, marks=pytest.mark.long)],
    ids=["6", "200"],
)
def test_each_answer_equals_predict_with_the_version_that_it_names(
    tmp_path: Path, rng: np.random.Generator, versions: int, kills: set[int]
) -> None:
    (tmp_path / "events").mkdir()
    (tmp_path / "live.toml").write_text(RECIPE)
    with contextlib.ExitStack() as stack:

        def start(command: str) -> Running:
            return stack.enter_context(Running("paramserver", *command.split(), cwd=tmp_path))

        def is_answering() -> bool:
            for client in clients:
                if client.done():
                    client.result()
            return min(load.newest.values()) >= number

        def has_begun_a_version() -> bool:
            return bool({*checkpoints.iterdir()} - before)

        service = start("serve live --follow --listen 0")
        trainer = start(TRAIN)
        checkpoints = tmp_path / "live/checkpoints"
        service.wait_until(lambda: "/predict" in service.stderr)
        service.wait_until(lambda: "live: waiting for a version" in service.stderr)
        add_file(tmp_path, 1, rng)
        trainer.wait_until(lambda: "serving version 1 " in service.stderr)
        load = Load(re.findall(r"http://(\S+)/predict", service.stderr)[0])
        threads = stack.enter_context(ThreadPoolExecutor(len(REQUEST_ROWS)))
        stack.callback(load.stop.set)
        clients = [threads.submit(load.client, rows) for rows in REQUEST_ROWS]
        for number in range(1, versions + 1):
            before = {*checkpoints.iterdir()}
            if number > 1:
                add_file(tmp_path, number, rng)
            if number in kills:
                if number % 2 == 0:
                    trainer.wait_until(has_begun_a_version)
                kill(trainer)
                trainer = start(TRAIN)
            trainer.wait_until(is_answering)
        load.stop.set()
        for client in clients:
            client.result()
        kill(trainer)
        service.signal(signal.SIGTERM)
        assert service.process.wait(30) == -signal.SIGTERM
        assert not re.search("skipping|cannot follow|Traceback", service.stderr), service.stderr

    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, ROWS)))
    assert sorted(load.answers) == list(range(1, versions + 1))
    assert len({max(answers, key=len) for answers in load.answers.values()}) == versions
    for version, answers in load.answers.items():
        command = f"predict live rows.jsonl --version {version} --output expected.npy"
        done = run_in_process("paramserver", *command.split(), cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        expected = np.load(tmp_path / "expected.npy")
        assert answers == {expected[:rows].tobytes() for rows in REQUEST_ROWS}, version
    print(f"{sum(load.requests.values()):,} requests, {versions} versions, {len(kills)} kills")
