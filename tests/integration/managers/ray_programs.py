"""Programs that `test_ray` runs next to a cluster: ``python -m`` this module, and a function."""

from __future__ import annotations

import http.server
import os
import runpy
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import ray

import paramserver
from paramserver.errors import UserError
from tests.harness.process import ROOT

OPTIONS: dict[str, Any] = {"epochs": 2, "device": "numpy", "microbatches": 2, "label": "state"}


def train_on_a_dataset() -> None:
    """Train on a Ray Dataset whose blocks finish in reverse order, and on the same data frame."""
    ray.init()
    frame = pd.read_csv(ROOT / "examples/pumps.csv")
    vectors = np.random.default_rng(0).normal(size=(len(frame), 3))
    parts = [frame[:200].assign(row=range(200)), frame[200:].assign(row=range(200, len(frame)))]
    second_done = Path("second-done").absolute()

    def add_vectors(batch: dict[str, Any]) -> dict[str, Any]:
        rows = batch.pop("row")
        if rows[0]:
            second_done.touch()
        else:
            deadline = time.monotonic() + 30  # Ray need not run both tasks at once
            while not second_done.exists() and time.monotonic() < deadline:
                time.sleep(0.1)
            time.sleep(1)
        return {**batch, "vector": vectors[rows]}

    dataset = ray.data.from_pandas(parts).map_batches(add_vectors, batch_size=None)
    paramserver.train(dataset, on="ray", peers=2, output="streamed", **OPTIONS)
    assert not dataset.context.execution_options.preserve_order
    paramserver.train(frame.assign(vector=list(vectors)), peers=1, output="in-memory", **OPTIONS)

    objects = ray.data.from_items([{"state": "ok", "thing": Path()}])
    with pytest.raises(UserError, match="column 'thing' has Python objects"):
        paramserver.train(objects, **OPTIONS)
    with pytest.raises(UserError, match="already connected to Ray at"):
        paramserver.train("digits", on="ray", launch__ray__address="127.0.0.1:1")


def drain_on_interruption() -> None:
    """Run the example's watcher against a metadata service that announces an interruption."""

    class Metadata(http.server.BaseHTTPRequestHandler):
        notices = iter([404])

        def do_PUT(self) -> None:
            assert self.path == "/latest/api/token"
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"token")

        def do_GET(self) -> None:
            assert self.path == "/latest/meta-data/spot/instance-action"
            assert self.headers["X-aws-ec2-metadata-token"] == "token"
            self.send_response(next(self.notices, 200))
            self.end_headers()

    subprocess.run(["ip", "addr", "add", "169.254.169.254/32", "dev", "lo"], check=True)
    server = http.server.HTTPServer(("169.254.169.254", 80), Metadata)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    # All nodes share this machine, and Ray would choose the head among them.
    ray._private.services.find_node_ids = lambda: {sys.argv[2]}
    script = runpy.run_path(str(ROOT / "examples/aws/drain_on_interruption.py"))
    script["main"](os.environ["RAY_ADDRESS"])
    assert next(Metadata.notices, None) is None


if __name__ == "__main__":
    globals()[sys.argv[1]]()
