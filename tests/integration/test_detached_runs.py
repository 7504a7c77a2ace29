"""Detached runs whose storage is a real S3 server."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest

from tests.harness.minio import BUCKET
from tests.harness.process import Hold
from tests.system.process.test_detach import OFTEN, PATIENCE, RECIPE, sha256, standing

pytestmark = [pytest.mark.usefixtures("minio", "no_orphans"), pytest.mark.timeout(400)]


def test_a_run_in_a_bucket_fails_over_and_is_deleted(tmp_path: Path, zookeeper: str) -> None:
    hold = Hold(tmp_path, gradients=30)
    with standing(tmp_path, zookeeper, hold, 2, storage=f"s3://{BUCKET}/detached") as cluster:
        name = cluster.command("user", "train", *RECIPE, OFTEN, "--detach").stdout.strip()
        cluster.worker.wait_until(lambda: cluster.state(name).checkpoint is not None, PATIENCE)
        first = cluster.state(name)
        (host := cluster.peers[str(first.host)]).signal(signal.SIGKILL)
        host.process.wait(PATIENCE)
        hold.release()
        result = json.loads(cluster.command("other", "runs", "attach", name, "--json").stdout)
        assert cluster.state(name).host != first.host
        cluster.storage.write(neighbor := f"detached/outputs/{name}-2/part", b"")
        cluster.command("other", "runs", "delete", name, "--yes")
        kept, tenure = sorted(cluster.storage.list("detached"))
        assert (kept, tenure.rpartition("/")[0]) == (neighbor, f"detached/tenures/{name}")
        assert sha256(tmp_path / "other" / result["model_file"]) == cluster.undisturbed()
