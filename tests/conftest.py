"""Fixtures for external resources: the disk, ZooKeeper servers and real data sets.

Seeds, timeouts and the check for leaked processes are in `tests.harness.plugin`.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from tests.harness.zookeeper.jars import ZooKeeperNotInstalled
from tests.harness.zookeeper.server import LocalEnsemble


@pytest.fixture(autouse=True, scope="session")
def _no_fsync() -> Iterator[None]:
    """Skip this process's waits for the disk, because no test loses the page cache.

    The processes that the tests start still call the real ``fsync``.
    """
    with mock.patch("os.fsync", os.fstat):  # which also rejects a closed descriptor
        yield


def _run_ensemble(directory: Path, servers: int) -> Iterator[str]:
    try:
        with LocalEnsemble(directory, servers, tick=200) as running:
            yield running.address
    except ZooKeeperNotInstalled as error:
        pytest.skip(f"NO ZOOKEEPER: {error}")


@pytest.fixture(scope="session")
def zookeeper(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Address of a shared ZooKeeper server; each test must use its own znode path."""
    yield from _run_ensemble(tmp_path_factory.mktemp("zookeeper"), 1)


@pytest.fixture(scope="session")
def ensemble(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Address of a shared three-server ZooKeeper ensemble; tests must not inject faults into it."""
    yield from _run_ensemble(tmp_path_factory.mktemp("ensemble"), 3)


@pytest.fixture(scope="session")
def data_dir() -> Path:
    """The directory of real data sets, from $PARAMSERVER_DATA."""
    path = os.environ.get("PARAMSERVER_DATA")
    if not path:
        pytest.skip("NO DATA SETS: set PARAMSERVER_DATA to a directory that contains mnist/")
    assert Path(path).is_dir(), f"PARAMSERVER_DATA={path} is not a directory"
    return Path(path)
