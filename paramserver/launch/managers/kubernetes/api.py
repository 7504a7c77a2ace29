"""Requests to the API server through the official client, and the translation of its errors."""

from __future__ import annotations

import contextlib
import json
import os
import time
from pathlib import Path
from typing import Any

import kubernetes
import urllib3

from paramserver.base import Backoff
from paramserver.config import KubernetesConfig
from paramserver.errors import NotReady, UserError

REQUEST_TIMEOUT = 15.0
RETRY_TIMEOUT = 10.0
"""The seconds for which a request is repeated. A new Job must get its Secret in twice that time."""
NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


def in_pod() -> bool:
    """Return True if this process runs in a pod."""
    return bool(os.environ.get("KUBERNETES_SERVICE_HOST"))


class Api:
    """A client for one namespace of a Kubernetes cluster.

    The cluster is the one in the kubeconfig. In a pod without a kubeconfig, it is the pod's own
    cluster.

    Attributes:
        url: The API server's URL.
        namespace: The namespace.

    Raises:
        NotReady: There is no usable configuration.
    """

    def __init__(self, config: KubernetesConfig) -> None:
        settings = kubernetes.client.Configuration()
        files = os.environ.get("KUBECONFIG") or "~/.kube/config"
        found = any(Path(file).expanduser().is_file() for file in files.split(os.pathsep))
        try:
            if in_pod() and not found and config.context is None:
                kubernetes.config.load_incluster_config(settings)
                default = NAMESPACE_FILE.read_text().strip()
            else:
                kubernetes.config.load_kube_config(files, config.context, settings)
                contexts, current = kubernetes.config.list_kube_config_contexts(files)
                context = next((c for c in contexts if c["name"] == config.context), current)
                default = context["context"].get("namespace", "default")
        except Exception as error:  # the loader also raises those of YAML and of its plugins
            reason = _one_line(error) if found or in_pod() else f"{files} does not exist"
            raise NotReady(
                f"cannot find a Kubernetes cluster ({reason}): set KUBECONFIG or "
                "launch.kubernetes.context so that `kubectl get pods` works"
            ) from error
        settings.retries = False  # urllib3 would log each retry
        self.url: str = settings.host
        self.namespace: str = config.namespace or default
        self._client = kubernetes.client.ApiClient(settings)
        # Plain JSON: the typed API takes seconds to import, and discovery needs a cache file.
        self._dynamic = kubernetes.dynamic.DynamicClient(self._client, discoverer=lambda *_: None)

    def request(self, method: str, resource: str, body: object = None, **query: object) -> Any:
        """Send a request to the Kubernetes API server, and return its decoded JSON reply."""
        text = self.request_text(method, resource, body, **query)
        try:
            return json.loads(text)
        except ValueError:
            raise NotReady(f"{self.url} is not a Kubernetes API server: check KUBECONFIG") from None

    def request_text(self, method: str, resource: str, body: object = None, **query: object) -> str:
        """Send a request, and return the reply.

        Args:
            method: The HTTP method. A PATCH is a JSON merge patch.
            resource: A path within the namespace, such as ``jobs/NAME``, or an absolute path.
            body: The object to send as JSON.
            query: The query parameters.

        Raises:
            UserError: The server found the object invalid.
            NotReady: The server is unreachable, or refused.
        """
        group = "apis/batch/v1" if resource.startswith("jobs") else "api/v1"
        inside = f"/{group}/namespaces/{self.namespace}/{resource}"
        try:
            return self._send(method, resource if resource.startswith("/") else inside, body, query)
        except kubernetes.client.ApiException as error:
            if not error.status:  # TLS failed
                raise self._unreachable(error.reason) from error
            if error.status == 401:
                raise NotReady(
                    f"the Kubernetes API server at {self.url} rejected the credentials: log in "
                    "again, so that `kubectl get pods` works"
                ) from error
            message = _status_field(error, "message") or error.reason
            kind = UserError if error.status in (400, 422) else NotReady
            raise kind(f"Kubernetes refused a request: {_one_line(message)}") from error
        except (urllib3.exceptions.HTTPError, OSError) as error:
            cause = error.__cause__ or error
            raise self._unreachable(getattr(cause, "strerror", None) or cause) from error

    def _send(self, method: str, path: str, body: object, query: dict[str, object]) -> str:
        """Send a request, and repeat it for up to `RETRY_TIMEOUT` while the server asks for that."""
        deadline = time.monotonic() + RETRY_TIMEOUT
        backoff = Backoff()
        while True:
            try:
                reply = self._dynamic.request(
                    method,
                    path,
                    body,
                    query_params=list(query.items()),
                    content_type=f"application/{'merge-patch+' if method == 'PATCH' else ''}json",
                    serialize=False,
                    _request_timeout=(REQUEST_TIMEOUT, REQUEST_TIMEOUT),
                )
                return bytes(reply.data).decode(errors="replace")
            except kubernetes.client.ApiException as error:
                # Neither a throttled request nor one that has lost a race to update a quota has had
                # an effect. A name that is taken also gives 409, with the reason "AlreadyExists".
                if error.status != 429 and _status_field(error, "reason") != "Conflict":
                    raise
                asked = (error.headers or {}).get("Retry-After", "")
                delay = max(backoff.next(), float(asked) if asked.isdecimal() else 0)
                if time.monotonic() + delay > deadline:
                    raise
            time.sleep(delay)

    def allows(self, verb: str, resource: str) -> bool:
        """Return True if this user may apply ``verb`` to a resource such as ``pods/log``."""
        kind, _, part = resource.partition("/")
        attributes = {
            "namespace": self.namespace,
            "verb": verb,
            "group": "batch" if kind == "jobs" else "",
            "resource": kind,
            "subresource": part,
        }
        path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
        review = self.request("POST", path, {"spec": {"resourceAttributes": attributes}})
        return bool(review["status"]["allowed"])

    def close(self) -> None:
        """Close the connections."""
        self._client.close()

    def _unreachable(self, reason: object) -> NotReady:
        return NotReady(
            f"cannot reach the Kubernetes API server at {self.url} ({_one_line(reason)}): check "
            "that `kubectl get pods` works"
        )


def _status_field(error: Any, name: str) -> object:
    """Return a field of the Status object with which the server has refused a request, or None."""
    with contextlib.suppress(ValueError, KeyError, TypeError):
        return json.loads(error.body)[name]
    return None


def _one_line(text: object) -> str:
    return " ".join(str(text).split())
