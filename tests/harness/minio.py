"""A real S3 server for tests: MinIO, which ``scripts/test --integration`` installs."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

BUCKET = "data"
START_TIMEOUT = 60.0


@dataclass(frozen=True)
class Minio:
    """A running server with the bucket `BUCKET`, and the environment variables that select it."""

    environment: dict[str, str]

    @property
    def store(self) -> Any:
        """An obstore client of the bucket."""
        from obstore.store import S3Store

        config: Any = {key.lower(): value for key, value in self.environment.items()}
        return S3Store(BUCKET, config=config, client_options={"allow_http": True})

    def put(self, key: str, content: bytes) -> str:
        """Write an object, and return its URL."""
        self.store.put(key, content)
        return f"s3://{BUCKET}/{key}"


def find_minio() -> str:
    """Return the server's program; skip the test if it is missing."""
    search = os.pathsep.join([f"{sys.prefix}/minio/bin", os.environ.get("PATH", "")])
    program = shutil.which("minio", path=search)
    if program is None:
        pytest.skip("MinIO is not installed: see scripts/test --help")
    return program


@contextlib.contextmanager
def run_minio(directory: Path) -> Iterator[Minio]:
    """Run a server that keeps its files in ``directory``; skip the test if MinIO is missing."""
    program = find_minio()
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    user = f"user{secrets.token_hex(8)}"
    password = secrets.token_hex(16)
    (directory / "objects" / BUCKET).mkdir(parents=True)
    settings = {"MINIO_ROOT_USER": user, "MINIO_ROOT_PASSWORD": password, "HOME": str(directory)}
    log = directory / "minio.log"
    with (
        log.open("wb") as output,
        subprocess.Popen(
            [program, "server", directory / "objects", "--address", address],
            env={**os.environ, **settings, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"},
            stdout=output,
            stderr=output,
        ) as server,
    ):
        try:
            deadline = time.monotonic() + START_TIMEOUT
            while not _is_ready(address):
                assert time.monotonic() < deadline, log.read_text()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    pytest.fail(f"MinIO exited with {server.wait(0.1)}: {log.read_text()}")
            yield Minio(
                {
                    "AWS_ENDPOINT_URL": f"http://{address}",
                    "AWS_ACCESS_KEY_ID": user,
                    "AWS_SECRET_ACCESS_KEY": password,
                    "AWS_REGION": "us-east-1",
                }
            )
        finally:
            server.kill()


def _is_ready(address: str) -> bool:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        opener.open(f"http://{address}/minio/health/cluster", timeout=5).close()
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False
    return True
