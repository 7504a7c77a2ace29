"""Connects this process to a Ray cluster. All uses of Ray's private modules are in this module."""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from paramserver.base import echo
from paramserver.errors import NotReady, ParamserverError, TryAgain, UserError
from paramserver.launch.managers.ray.placement import RayNode

REQUEST_TIMEOUT = 10.0
"""Seconds within which Ray's head node should respond."""
INIT_TIMEOUT = 300.0
"""Seconds to wait for ``ray.init``, which also uploads a job's runtime environment."""
AUTOSCALER_CONFIG = "~/ray_bootstrap_config.yaml"
"""Where Ray's cluster launcher puts the autoscaler's configuration on the head node."""
ON_A_NODE = "run the command on a node of the cluster, for example with `ray job submit`"

_lock = threading.Lock()


def connect(address: str | None) -> str:
    """Connect to Ray, unless this process is already connected. The connection lasts until it exits.

    Args:
        address: As for ``ray.init``. By default ``RAY_ADDRESS``, or else the cluster that ``ray
            start`` started on this machine, or else a new local one.

    Returns:
        The IP address of this machine's node.

    Raises:
        NotReady: The cluster is unreachable or does not start.
        UserError: The address is invalid, or this process is connected to another cluster.
    """
    import ray

    with _lock:
        if ray.util.client.ray.is_connected():
            raise UserError(f"peers cannot reach a driver that uses Ray Client: {ON_A_NODE}")
        if not ray.is_initialized():
            _initialize(_find_cluster(address))
        elif address not in (None, "auto", "local"):
            current = ray.get_runtime_context().gcs_address
            if _resolve(address) != current:
                raise UserError(
                    f"launch.ray.address is {address}, but this process is already connected to "
                    f"Ray at {current}: omit the key, or call ray.shutdown() first"
                )
        return str(ray.util.get_node_ip_address())


def _resolve(address: str | None) -> str | None:
    """Resolve a Ray address to ``host:port``; return None if Ray would start a local cluster."""
    from ray._private import services

    if address is not None and "://" in address:
        raise UserError(f"the Ray address {address} is not a head node's HOST:PORT: {ON_A_NODE}")
    try:
        found: str | None = services.canonicalize_bootstrap_address(address)
    except ConnectionError:
        raise NotReady("no Ray cluster runs on this machine: start one with `ray start`") from None
    except ValueError, OSError:
        raise UserError(f"invalid Ray address {address!r}: expected HOST:PORT") from None
    return found


def _find_cluster(address: str | None) -> str | None:
    """Return the address of a live cluster, or None. Ray would retry a dead one for minutes."""
    from ray._private import services

    address = address or os.environ.get("RAY_ADDRESS") or None
    if (found := _resolve(address)) is None:
        return None
    host, _, port = found.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), REQUEST_TIMEOUT).close()
    except ValueError, OverflowError:
        raise UserError(f"invalid Ray address {address!r}: expected HOST:PORT") from None
    except OSError as error:
        if address is None and not services.find_node_ids():
            return None  # the address file of a cluster that is gone
        raise NotReady(
            f"cannot reach Ray at {found}: {error.strerror or error}: start the cluster, or correct "
            "launch.ray.address or RAY_ADDRESS"
        ) from None
    if not services.find_node_ids():
        raise NotReady(f"this machine is not a node of the Ray cluster at {found}: {ON_A_NODE}")
    return found


def _initialize(address: str | None) -> None:
    """Call ``ray.init`` on a thread of its own.

    On the main thread, Ray would replace the handler of SIGTERM. The thread never exits, because Linux
    would then kill the processes of a local cluster.
    """
    import ray

    done: Future[None] = Future()
    options: dict[str, Any] = {"address": address}
    if address is None:
        echo("no Ray cluster found: starting one on this machine")
        # The hook would upload the working directory if the command runs under `uv run`.
        options = {"address": "local", "include_dashboard": False, "_skip_env_hook": True}

    def run() -> None:
        try:
            with _quiet_settings(local=address is None):
                ray.init(log_to_driver=False, logging_level=logging.CRITICAL, **options)
        except BaseException as error:
            done.set_exception(error)
        else:
            done.set_result(None)
            threading.Event().wait()

    threading.Thread(target=run, name="ray", daemon=True).start()
    what = f"connect to Ray at {address}" if address is not None else "start Ray on this machine"
    try:
        error = done.exception(INIT_TIMEOUT)
    except TimeoutError:
        raise NotReady(f"cannot {what} within {INIT_TIMEOUT:g} s: check `ray status`") from None
    if error is not None:
        raise NotReady(f"cannot {what}: {summarize(error)}") from error


@contextlib.contextmanager
def _quiet_settings(*, local: bool) -> Iterator[None]:
    """Temporarily patch the settings of Ray that cannot be passed to ``ray.init`` as arguments."""
    from ray._private import node, ray_constants, worker

    def nothing(*_: object, **__: object) -> None:
        pass

    attributes = [
        (ray_constants, "RAY_DISABLE_FAILURE_SIGNAL_HANDLER", True),  # native, also for SIGTERM
        (worker, "listen_error_messages", nothing),  # prints to stdout when any node dies
    ]
    variables = {}
    if local:
        attributes += [
            (ray_constants, "ENABLE_RAY_CLUSTER", False),  # listen on loopback
            # Without a dashboard it only gathers statistics, and always probes cloud metadata.
            (node.Node, "start_api_server", nothing),
        ]
        variables = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "RAY_USAGE_STATS_ENABLED": "0"}
    with contextlib.ExitStack() as stack:
        for owner, name, value in attributes:
            stack.callback(setattr, owner, name, getattr(owner, name, None))
            setattr(owner, name, value)
        for name in variables.keys() - os.environ.keys():
            stack.callback(os.environ.pop, name, None)
            os.environ[name] = variables[name]
        yield


def summarize(error: BaseException) -> str:
    """Shorten an error of Ray to one line of at most 300 characters, for a message to the user."""
    return " ".join(str(error).split())[:300] or type(error).__name__


def _request(call: Callable[[Any], Any]) -> Any:
    """Call the client of Ray's head node, and translate its errors."""
    import ray

    if not ray.is_initialized():
        raise ParamserverError("ray.shutdown() was called")
    try:
        return call(ray._private.worker.global_worker.gcs_client)
    except ray.exceptions.RayError as error:
        raise TryAgain(f"Ray's head node does not respond ({summarize(error)})") from error


def draining_nodes() -> set[str]:
    """Return the IDs of the nodes that Ray is about to remove, such as preempted spot instances."""
    return set(_request(lambda client: client.get_draining_nodes(REQUEST_TIMEOUT)))


def read_state() -> tuple[list[RayNode], int]:
    """Return the nodes that accept work, and the number that the autoscaler is starting."""
    from ray.core.generated import autoscaler_pb2 as messages

    reply = messages.GetClusterStatusReply.FromString(
        _request(lambda client: client.get_cluster_status(REQUEST_TIMEOUT))
    )
    nodes = [
        RayNode(
            node.node_id.hex(),
            dict(node.total_resources),
            dict(node.available_resources),
            bool(node.instance_id or node.ray_node_type_name),
        )
        for node in reply.cluster_resource_state.node_states
        if node.status not in (messages.NodeStatus.DEAD, messages.NodeStatus.DRAINING)
    ]
    scaling = reply.autoscaling_state
    requested = sum(request.count for request in scaling.pending_instance_requests)
    return nodes, requested + len(scaling.pending_instances)


def read_autoscaler_config() -> dict[str, Any]:
    """Return the autoscaler's configuration if this is the head of a launched cluster, or {}."""
    import yaml  # type: ignore[import-untyped, unused-ignore]

    try:
        config = yaml.safe_load(Path(os.path.expanduser(AUTOSCALER_CONFIG)).read_bytes())
    except OSError, yaml.YAMLError:
        return {}
    return config if isinstance(config, dict) else {}
