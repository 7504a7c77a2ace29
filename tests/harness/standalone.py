"""A cluster of standalone peer processes that coordinate through ZooKeeper."""

from __future__ import annotations

import json
import re
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from tests.harness.process import Running

SESSION = 4.0
SHORT_TIMEOUTS = ("--set", f"cluster.session_timeout={SESSION}", "--set", "cluster.timeout=10")


NUMPY = {"PARAMSERVER_DEVICE__SELECT": "numpy"}
DEVICE = {"PARAMSERVER_DEVICE__SELECT": "auto"}
"""Environment for OpenCL peers, whose results are bit-identical for any number of peers."""

COMMANDS = {
    "candidate": ("paramserver", "start", "--roles", "none"),
    "shard": ("paramserver", "start"),
    "worker": ("paramserver", "worker"),
}


def peer(directory: Path, address: str, name: str, *arguments: str, **env: str) -> Running:
    """Start a peer without waiting for it; the prefix of ``name`` selects its role in `COMMANDS`.

    It uses the NumPy engine, which starts faster, unless ``env`` includes `DEVICE`.
    """
    cwd = directory / name
    cwd.mkdir(exist_ok=True)
    module, *first = COMMANDS[name.partition("-")[0]]
    options = ("--name", name, "--zookeeper", address, "--verbose")
    return Running(
        module, *first, *options, *SHORT_TIMEOUTS, *arguments, cwd=cwd, **{**NUMPY, **env}
    )


@contextmanager
def peers(
    directory: Path, address: str, *names: str, options: Sequence[str] = (), **env: str
) -> Iterator[dict[str, Running]]:
    """Start peers with ``options`` and wait until they serve; the first one becomes the leader."""
    with ExitStack() as stack:
        started: dict[str, Running] = {}
        for name in names:
            one = started[name] = stack.enter_context(
                peer(directory, address, name, *options, **env)
            )
            if len(started) == 1:
                one.wait_until(partial(leads, one, name))
        for one in started.values():
            one.wait_until(lambda one=one: "listening on" in one.stderr)  # type: ignore[misc]
        yield started


def status(peer: Running, path: str) -> tuple[int, Any]:
    """Request ``path`` from a peer's status server; return the HTTP status and the body."""
    found = re.search(r"status page:? (http://[\d.:]+)/", peer.stderr)
    assert found is not None
    with urllib.request.urlopen(found[1] + path, timeout=30) as response:
        body = response.read().decode()
        return response.status, json.loads(body) if body.startswith("{") else body


def leads(peer: Running, name: str) -> bool:
    """Return True if a peer is serving and sees ``name`` as the leader."""
    return "listening on" in peer.stderr and leader(peer) == name


def members(peer: Running) -> list[str]:
    """Return the names of the members that a peer sees."""
    return sorted(status(peer, "/status")[1]["members"])


def leader(peer: Running) -> str | None:
    """Return the name of the leader that a peer sees."""
    found = status(peer, "/status")[1]["coordinator"]["leader"]
    return None if found is None else str(found)


def train(address: str, *arguments: str, cwd: Path) -> Running:
    """Start training on digits with the peers registered at the ZooKeeper ``address``."""
    both = ("--set", "cluster.min_workers=2", "--zookeeper", address)
    return Running(
        "paramserver", "train", "digits", "--json", *both, *SHORT_TIMEOUTS, *arguments, cwd=cwd
    )


def steps_of(training: Running) -> int:
    return int(re.findall(r"step ([\d,]+)", training.stderr)[-1].replace(",", ""))
