"""Fixtures of the integration tests."""

from collections.abc import Iterator

import pytest

from tests.harness.minio import Minio, run_minio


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
