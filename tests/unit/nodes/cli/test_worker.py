"""`paramserver worker` limits PoCL's threads to ``device.cores``."""

import os

import pytest

from nodes.cli import worker as cli
from paramserver.cli import run_peer
from paramserver.cli.options import PeerOptions


def test_standalone_worker_respects_device_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_peer, "run_in_foreground", lambda *_, **__: None)
    monkeypatch.setattr(cli, "start_logging", lambda *_, **__: None)
    monkeypatch.setenv("POCL_MAX_PTHREAD_COUNT", "7")
    cli.worker(PeerOptions(join="127.0.0.1:1"))
    assert os.environ["POCL_MAX_PTHREAD_COUNT"] == "7"
    cli.worker(PeerOptions(join="127.0.0.1:1", set_=["device.cores=3"]))
    assert os.environ["POCL_MAX_PTHREAD_COUNT"] == "3"
