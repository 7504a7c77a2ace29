"""Arguments that the client rejects before it sends anything."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.errors import NonFinite, Unreachable, UserError
from tests.harness.fake_peers import fake_peers
from tests.harness.wire import ME, SECRET, both_loops

ZEROS = np.zeros(3, np.float32)


@both_loops
async def test_invalid_table_is_rejected_before_sending(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(SECRET)
    secret.chmod(0o600)
    cases: list[tuple[Any, Any, dict[str, Any], str]] = [
        ("", ZEROS, {}, "invalid table name ''"),
        ("two\nlines", ZEROS, {}, r"invalid table name 'two\\nlines'"),
        ("x" * 10_000, ZEROS, {}, "invalid table name 'xxx"),
        ("run/model", ZEROS, {}, "is reserved for runs"),
        ("t", ZEROS[:0], {}, "table 't': size: "),
        (None, ZEROS, {}, "a table name must be a string, not None"),
        ("t", "zeros", {}, "table 't' expects numbers, not str"),
        ("t", {"w": None}, {}, "table 't' expects numbers for 'w', not NoneType"),
        ("t", ZEROS, {"optimizer": "adam"}, "table 't': optimizer: "),
        ("t", ZEROS, {"microbatches": 0}, "table 't': microbatches: "),
    ]
    async with (
        fake_peers(1) as (peer,),
        paramserver.connect(peer.address, cluster=ME.cluster, secret_file=secret) as client,
    ):
        for name, weights, more, text in cases:
            with pytest.raises(UserError, match=text) as error:
                await client.create_table(name, weights, **more)
            assert "\n" not in str(error.value)
            assert len(str(error.value)) < 200
        with pytest.raises(NonFinite, match="'t' .*NaN"):
            await client.create_table("t", np.full(3, np.nan, np.float32))
        assert peer.requests == []


@pytest.mark.parametrize("connect", [paramserver.connect, paramserver.connect_sync])
async def test_invalid_connection_arguments_are_rejected(connect: Any, tmp_path: Path) -> None:
    for address in ("nonsense", "", "127.0.0.1", "127.0.0.1:70000", "a:7000,", 7000):
        with pytest.raises(UserError, match="invalid address .*: write host:port"):
            await enter(connect(address))
    (tmp_path / "cluster.toml").write_text('cluster.name = "lab"')
    for config in (None, tmp_path / "cluster.toml"):
        with pytest.raises(
            UserError, match="no cluster to connect to: .*cluster.zookeeper.address"
        ):
            await enter(connect(config=config))
    for timeout in (0, -1, np.nan, np.inf, 1e300, "10", None):
        with pytest.raises(UserError, match="timeout must be"):
            await enter(connect("127.0.0.1:1", timeout=timeout))
    with pytest.raises(UserError, match="No such file"):
        await enter(connect("127.0.0.1:1", secret_file=str(tmp_path / "missing")))
    with pytest.raises(Unreachable, match="cannot reach 127.0.0.1:1: "):
        await enter(connect("127.0.0.1:1", timeout=1.0))


async def enter(client: Any) -> None:
    async with client:
        pass
