"""The real clients of Google's store and of Kubernetes, against local servers that refuse requests."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest

from paramserver.checkpoint.storage.bucket import Bucket
from paramserver.config import KubernetesConfig
from paramserver.errors import NotReady, UserError
from paramserver.launch.managers.kubernetes import api

Reply = tuple[int, object]


@contextlib.contextmanager
def serve(answer: Callable[[str], Reply]) -> Iterator[str]:
    """Yield the URL of a server that answers each path with a status and a JSON body."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, body = answer(self.path)
            content = json.dumps(body).encode()
            self.send_response(status)
            if status == 429:
                self.send_header("Retry-After", "3")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def do_DELETE(self) -> None:
            self.do_POST()

        def log_message(self, *_: object) -> None:
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 64

        def handle_error(self, *_: object) -> None:
            """Stay silent if the client has dropped a request."""

    with Server(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.parametrize("denied", [None, "key49"])
def test_a_deletion_goes_on_after_a_missing_key(
    denied: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = [f"key{number}" for number in range(50)]
    objects = dict.fromkeys(keys[1:30] + keys[31:], 200)

    def delete(path: str) -> Reply:
        key = path.rpartition("/")[2]
        return 403 if key == denied else objects.pop(key, 404), {}

    with serve(delete) as url:
        account = dict.fromkeys(("client_email", "private_key", "private_key_id"), "")
        key = json.dumps({**account, "gcs_base_url": url, "disable_oauth": True})
        monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT_KEY", key)
        monkeypatch.setenv("GOOGLE_PROXY_URL", url)  # so that no request can reach another host
        with (
            pytest.raises(UserError, match="access denied") if denied else contextlib.nullcontext()
        ):
            Bucket("gs://bucket").delete(keys)
    assert list(objects) == ([denied] if denied else [])


QUOTA = 409, {"reason": "Conflict", "message": "Operation cannot be fulfilled on resourcequotas"}
THROTTLED = 429, "Too many requests, please try again later."
TAKEN = 409, {"reason": "AlreadyExists", "message": "the job already exists"}


@pytest.mark.parametrize(
    ("refusals", "requests", "error"),
    [
        ([QUOTA, THROTTLED, QUOTA], 4, None),
        ([TAKEN], 1, "already exists"),
        ([THROTTLED] * 9, 4, "Too Many Requests"),
    ],
)
def test_kubernetes_is_asked_again_after_a_passing_refusal(
    refusals: list[Reply],
    requests: int,
    error: str | None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    delays: list[float] = []
    paths = []
    replies = iter(refusals)

    def create(path: str) -> Reply:
        paths.append(path)
        return next(replies, (201, {"kind": "Job"}))

    clock = SimpleNamespace(monotonic=lambda: sum(delays), sleep=delays.append)
    monkeypatch.setattr(api, "time", clock)
    with serve(create) as url:
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test"}}],
            "clusters": [{"name": "test", "cluster": {"server": url}}],
        }
        (tmp_path / "config").write_text(json.dumps(config))
        monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
        with (
            contextlib.closing(api.Api(KubernetesConfig())) as client,
            pytest.raises(NotReady, match=error) if error else contextlib.nullcontext(),
        ):
            assert client.request("POST", "jobs", {}) == {"kind": "Job"}
    assert paths == ["/apis/batch/v1/namespaces/default/jobs"] * requests
