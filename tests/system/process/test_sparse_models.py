"""DeepFM on real processes that are killed, while a shard joins."""

from __future__ import annotations

import contextlib
import json
import re
import signal
from pathlib import Path

import numpy as np
import pytest

import paramserver
from nodes.builtin.models.file import MODEL_FILE
from tests.harness.process import SLOW_WORKERS, Hold, Running, run
from tests.harness.sparse_models import planted_interactions

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.long]

ROWS = 20_000
EPOCHS = 4
TRAIN = (
    *("train", "deepfm", "--data", "clicks.csv", "--json", "--epochs", str(EPOCHS)),
    *("--set", "train.microbatches=4", "--set", "train.row_slices=6"),
    *("--set", "train.batch_size=128", "--set", "train.max_restarts=0"),
)


def write_clicks(path: Path) -> None:
    """Write three columns of frequent ids, one of rare ids, and a number."""
    ids, targets = planted_interactions(ROWS)
    rng = np.random.default_rng(0)
    rare = rng.integers(1 << 40, size=ROWS // 8).repeat(8)
    price = rng.random(ROWS).round(3)
    lines = (
        f"{a},{b},{c},{d},{number},{int(target > 0)}\n"
        for (a, b, c), d, number, target in zip(ids, rare, price, targets, strict=True)
    )
    path.write_text("user_id,item_id,site_id,session_id,price,label\n" + "".join(lines))


def test_deepfm_is_bit_identical_under_kills_and_a_joining_shard(tmp_path: Path) -> None:
    write_clicks(tmp_path / "clicks.csv")
    alone = run(
        "paramserver", *TRAIN, "--peers", "1", "--output", "alone", cwd=tmp_path, seconds=400
    )
    assert alone.returncode == 0, alone.stderr
    expected = json.loads(alone.stdout)

    (tmp_path / "secret").write_text("a secret of the test of sparse models")
    (tmp_path / "secret").chmod(0o600)
    hold = Hold(tmp_path, gradients=100)
    common = ("--secret-file", "secret")
    with contextlib.ExitStack() as stack:

        def start(*arguments: str) -> Running:
            env = SLOW_WORKERS | hold.env
            return stack.enter_context(
                Running("paramserver", *arguments, *common, cwd=tmp_path, **env)
            )

        coordinator = start("start", "--embedded", "--name", "a")
        coordinator.wait_until(lambda: "others join" in coordinator.stderr)
        (address,) = re.findall(r"--join (\S+);", coordinator.stderr)
        join = ("--join", address)
        shard = start("start", "--name", "b", *join)
        workers = [start("worker", "--name", f"w{number}", *join) for number in range(3)]
        client = paramserver.connect_sync(address, secret_file=tmp_path / "secret", timeout=60)
        stack.enter_context(client)
        training = start(*TRAIN, "--output", "disturbed", *join)

        def replicated_on(*names: str) -> bool:
            """Return True if these shards, and no others, hold two replicas of every slice."""
            chains = client.call(client._client.cluster_map()).chains
            holders = {member.id.name for chain in chains for member in chain.members}
            settled = (len(c.members) == 2 and not (c.in_transition or c.target) for c in chains)
            return holders == set(names) and all(settled)

        def trains_on() -> None:
            seen = training.stderr.count("  step ")
            training.wait_until(lambda: training.stderr.count("  step ") > seen + 1, 200)

        training.wait_until(lambda: "3 workers" in training.stderr and replicated_on("a", "b"), 300)
        trains_on()
        workers[0].signal(signal.SIGKILL)
        trains_on()
        joined = start("start", "--name", "c", *join)
        training.wait_until(lambda: replicated_on("a", "b", "c"), 200)
        shard.signal(signal.SIGKILL)
        training.wait_until(lambda: replicated_on("a", "c"), 200)
        trains_on()
        joined.signal(signal.SIGKILL)
        workers[1].signal(signal.SIGKILL)
        trains_on()
        hold.release()
        code, result = training.finish(400)
        assert (code, result["status"], result["restarts"]) == (0, "done", 0), training.stderr

    assert (result["examples"], result["repeated_examples"]) == (expected["examples"], 0)
    assert result["rows"] == expected["rows"]
    assert result["rows"]["fields"] > ROWS // 10
    assert result["metrics"]["roc_auc"] == expected["metrics"]["roc_auc"] > 0.8
    files = [(tmp_path / name / MODEL_FILE).read_bytes() for name in ("alone", "disturbed")]
    assert files[0] == files[1]
