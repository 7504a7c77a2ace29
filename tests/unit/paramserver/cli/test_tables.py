"""The text output of `paramserver tables`."""

from __future__ import annotations

import pytest

from paramserver.cli.tables import PeerSlices, _print


def test_shard_that_holds_only_backups_is_listed(capsys: pytest.CaptureFixture[str]) -> None:
    peers: list[PeerSlices] = [
        {"name": "a", "address": "a:1", "slices": 1, "backups": 0},
        {"name": "b", "address": "b:1", "slices": 0, "backups": 1},
    ]
    _print(
        {
            "t": {
                "size": 3,
                "rows": {},
                "optimizer": "sgd",
                "slices": 1,
                "replicas": 2,
                "checkpoint_age": None,
                "peers": peers,
            }
        }
    )
    assert capsys.readouterr().out.endswith("2 replicas: 1 at a (a:1); backups: 1 at b\n")
