"""Fixtures of the integration tests."""

import os
from collections.abc import Iterator

import pytest

from tests.harness.minio import Minio, run_minio

DAY = 86_400

# The Hugging Face client passes this timeout on to epoll, which overflows from 25 days on.
if int(os.environ.get("HF_HUB_ETAG_TIMEOUT") or 0) > DAY:
    os.environ["HF_HUB_ETAG_TIMEOUT"] = str(DAY)


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    """Hide these modules from the other tiers, which do not install the packages that they import."""
    return True if "not integration" in config.option.markexpr else None


@pytest.fixture(scope="session")
def minio_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Minio]:
    with run_minio(tmp_path_factory.mktemp("minio")) as server:
        yield server


@pytest.fixture
def minio(minio_server: Minio, monkeypatch: pytest.MonkeyPatch) -> Minio:
    """An S3 server, which this process and its children are configured to use."""
    monkeypatch.delenv("AWS_SESSION_TOKEN", raising=False)
    for name, value in minio_server.environment.items():
        monkeypatch.setenv(name, value)
    return minio_server
