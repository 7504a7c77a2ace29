"""The `Launcher` for Ray."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from paramserver.base import pluralize
from paramserver.errors import NotReady, TryAgain
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.launcher import MAX_LOG_BYTES, LaunchJob, PeerStatus
from paramserver.launch.managers.ray import cluster
from paramserver.launch.managers.ray.actor import define_actor
from paramserver.launch.managers.ray.placement import (
    Resources,
    check_capacity,
    choose_nodes,
    describe,
    largest_cluster,
)

STARTING = PeerStatus("pending", "an actor is starting, or is queued behind other jobs")


@dataclass
class _Peer:
    """The state of the most recent attempt to start one peer on Ray.

    Attributes:
        actor: The peer's Ray actor; None before it is requested and after it has died.
        call: The actor's call in flight: ``start`` while pending, and then ``status``.
        node: The ID of the peer's node. While the peer is pending, this is the preferred node, if any.
        output: The last part of the peer's output, which is kept here because the peer's node may die.
        offset: The total size of its output.
    """

    status: PeerStatus = STARTING
    actor: Any = None
    call: Any = None
    node: str | None = None
    output: bytes = b""
    offset: int = 0
    draining: bool = False


class RayLauncher:
    """A `Launcher` with one actor per peer. Ray kills the actors when this process exits.

    There is no placement group: peers start, fail and return one by one.
    """

    poll_interval = 0.5

    def __init__(self, job: LaunchJob) -> None:
        self._job = job
        self._peers: dict[str, _Peer] = {}
        self._actor_class: Any = None
        self._bootstrap = b""

    def connect(self) -> str:
        """Connect to a Ray cluster or start a local one, and return this machine's address in it."""
        settings = self._job.config.ray
        host = cluster.connect(settings.address)
        self._actor_class = define_actor()
        if settings.wait_for_nodes:
            return host
        nodes, _ = cluster.read_state()
        config = cluster.read_autoscaler_config()
        totals = [node.total for node in nodes]
        needs = [self._need(name) for name in self._job.commands][: self._job.min_peers]
        if "available_node_types" not in config and not any(node.autoscaled for node in nodes):
            check_capacity(totals, needs, "add nodes and set launch.ray.wait_for_nodes=true")
        elif (largest := largest_cluster(config)) is not None:
            with contextlib.suppress(NotReady):  # nodes may also have been added by hand
                check_capacity(totals, needs, "")
                return host
            check_capacity(largest, needs, "raise the autoscaler's max_workers or node sizes")
        return host

    def _need(self, name: str) -> Resources:
        gpus = self._job.commands[name].gpus
        memory = self._job.config.memory
        need = {"CPU": self._job.cpus, "GPU": gpus, "memory": memory}
        return {resource: amount for resource, amount in need.items() if amount}

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        """Start each of the peers ``names`` in a Ray actor.

        A peer whose previous actor is still alive restarts in that actor, and so keeps its reserved
        resources.
        """
        self._bootstrap = bootstrap.encode()
        draining = cluster.draining_nodes()
        for name in names:
            old = self._peers.get(name, _Peer())
            if old.actor is not None and old.node not in draining:
                self._peers[name] = _Peer(actor=old.actor, node=old.node)
                self._start_process(name)
            else:
                self._release(old)
                self._peers[name] = _Peer()
        with contextlib.suppress(TryAgain):  # the next poll requests them
            self._schedule()

    def _schedule(self) -> None:
        """Ask Ray for an actor for each peer that lacks one, and record why any peer has to wait."""
        pending = {n: peer for n, peer in self._peers.items() if peer.status.state == "pending"}
        # No worker can train without the shards, so none may get ahead of them in Ray's queue.
        shards = {name for name in pending if name.startswith("shard-")}
        if shards:
            for name in pending.keys() - shards:
                # A peer that has had to wait may still be queued.
                if pending[name].status != STARTING:
                    held = pending.pop(name)
                    self._release(held)
                    held.node = None
        waiting = {name: peer for name, peer in pending.items() if peer.node is None}
        if not waiting:
            return
        nodes, booting = cluster.read_state()
        used = [peer.node for peer in self._peers.values() if peer.actor is not None and peer.node]
        needs = {name: self._need(name) for name, peer in waiting.items() if peer.actor is None}
        chosen = choose_nodes(nodes, needs, used)
        for name, peer in waiting.items():
            peer.node = chosen.get(name)
            if peer.node is None:
                reason = f"no node has {describe(self._need(name))} free"
                if booting:
                    reason = f"the autoscaler is starting {pluralize(booting, 'node')}"
                peer.status = PeerStatus("pending", reason)
            if peer.actor is None and (peer.node is not None or name in shards or not shards):
                peer.actor = self._create_actor(self._need(name), peer.node)
                self._start_process(name)

    def _create_actor(self, need: Resources, node: str | None) -> Any:
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        strategy = "SPREAD"
        if node is not None:  # Ray's own spreading does not know where the other peers run
            strategy = NodeAffinitySchedulingStrategy(node, soft=True, _spill_on_unavailable=True)
        return self._actor_class.options(
            num_cpus=need["CPU"],
            num_gpus=need.get("GPU", 0),
            memory=need.get("memory"),
            scheduling_strategy=strategy,
            # Ray runs actors at niceness 15, which their children inherit and cannot undo.
            runtime_env={"env_vars": {"RAY_worker_niceness": "0"}},
        ).remote()

    def _start_process(self, name: str) -> None:
        peer = self._peers[name]
        peer.call = peer.actor.start.remote(self._job.commands[name].encode(), self._bootstrap)

    def poll(self) -> Mapping[str, PeerStatus]:
        """Collect the actors' replies, and drain the peers whose nodes Ray drains."""
        import ray

        draining = cluster.draining_nodes()
        calls = {peer.call: peer for peer in self._peers.values() if peer.call is not None}
        if calls:
            for call in ray.wait(list(calls), num_returns=len(calls), timeout=0)[0]:
                self._receive(calls[call])
        for peer in self._peers.values():
            if peer.status.state == "running" and peer.node in draining and not peer.draining:
                peer.draining = True  # only once: a second signal would end the drain
                peer.actor.drain.remote()
        self._schedule()
        return {name: peer.status for name, peer in self._peers.items()}

    def _receive(self, peer: _Peer) -> None:
        """Update a peer's status and output from the finished call to its actor.

        If the peer is still running, start the next status call.
        """
        import ray

        call = peer.call
        peer.call = None
        host = peer.status.host
        try:
            reply = ray.get(call, timeout=cluster.REQUEST_TIMEOUT)
        except ray.exceptions.RayError as error:
            # Unavailable may be a network fault. Ray decides whether the node is dead.
            transient = isinstance(error, ray.exceptions.ActorUnavailableError | TimeoutError)
            if not transient or peer.status.state == "pending":
                peer.status = PeerStatus("exited", _explain(error), host=host)
                self._release(peer)
        else:
            if peer.status.state == "pending":
                peer.node, host = reply
                peer.status = PeerStatus("running", host=host)
            else:
                code, output, peer.offset = reply
                peer.output = (peer.output + output)[-MAX_LOG_BYTES:]
                if code is not None:
                    peer.status = PeerStatus("exited", exit_code=code, host=host)
        if peer.status.state == "running":
            peer.call = peer.actor.status.remote(peer.offset, MAX_LOG_BYTES)

    def logs(self, name: str) -> str:
        """Return a peer's output as of the last poll."""
        return self._peers[name].output.decode(errors="replace")

    def stop(self) -> None:
        """Kill the actors, and with them the peers. The connection to Ray stays."""
        for peer in self._peers.values():
            self._release(peer)

    @staticmethod
    def _release(peer: _Peer) -> None:
        import ray

        actor = peer.actor
        peer.actor = None
        peer.call = None
        if actor is not None and ray.is_initialized():
            with contextlib.suppress(ray.exceptions.RayError, ValueError):  # Ray no longer has it
                ray.kill(actor)


def _explain(error: Exception) -> str:
    """Return why Ray lost an actor. The first lines of its messages only identify the actor."""
    if getattr(error, "preempted", False):
        return "its node was preempted"
    if "node has died" in str(error) or "node was terminated" in str(error):
        return "its node died"
    lines = [line for line in str(error).splitlines() if line.strip() and line[0] != "\t"]
    return cluster.summarize(Exception(" ".join(lines[1:] or lines)))
