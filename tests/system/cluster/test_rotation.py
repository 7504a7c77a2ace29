"""The doctor follows a rotation of the secret, during which a client keeps pushing."""

from __future__ import annotations

import asyncio
import contextlib
import re
from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from paramserver.base.identity import new_identity
from paramserver.client.connect import connect
from paramserver.config.keyring import Keyring, fingerprint
from paramserver.config.sections import PeerConfig
from paramserver.config.spec.table import Optimizer
from paramserver.monitor.doctor.cluster import check_cluster
from paramserver.peer.peer import Peer
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.keyrings import NEW, OLD, PHASES, new_keyring, write_secrets


async def test_doctor_names_each_process_that_has_not_finished_a_phase(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.config.keyring.RELOAD_INTERVAL", 0.01)
    config = PeerConfig()
    device = partial(open_optimizer_device, "numpy")
    files = {name: tmp_path / name for name in ("a", "b", "client")}
    async with contextlib.AsyncExitStack() as stack:
        address = None
        for name in "ab":
            keyring = new_keyring(files[name], [OLD])
            me = new_identity(name)
            peer = Peer(config, me, keyring, shard=True, join=address, open_optimizer_device=device)
            await stack.enter_async_context(peer.running())
            address = address or peer.address
        write_secrets(files["client"], [OLD])
        client = await stack.enter_async_context(connect(address, secret_file=files["client"]))
        table = await client.create_table("t", np.zeros(4), optimizer=Optimizer(learning_rate=1.0))
        pushes = 0

        async def push_until_doctor_says(code: int, pattern: str) -> None:
            nonlocal pushes
            async with asyncio.timeout(30):
                while True:
                    await table.push(np.full(4, -1.0))
                    pushes += 1
                    lines: list[str] = []
                    found = await check_cluster(
                        config.cluster, address, Keyring(files["a"]), lines.append
                    )
                    text = " ".join(" ".join(lines).split())
                    assert OLD.decode() not in text
                    assert NEW.decode() not in text
                    if found == code and re.search(pattern, text):
                        return

        files["b"].chmod(0o644)
        await push_until_doctor_says(3, "b ignores its secret file: .* accessible to other users")
        for before, phase in pairwise(PHASES):
            behind = f"uses the secret {fingerprint(before[0])}"
            write_secrets(files["a"], phase)
            await push_until_doctor_says(3, rf"problem each of b, \S+ {behind}")
            write_secrets(files["b"], phase)
            await push_until_doctor_says(3, rf"1 problem: 1\. \S+-client-\w+ {behind}")
            write_secrets(files["client"], phase)
            await push_until_doctor_says(0, "held by 2 peers and 1 connected client")
        assert (await table.pull()).tolist() == [pushes] * 4
