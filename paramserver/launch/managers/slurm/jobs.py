"""Submits one batch job per peer, so that each peer is queued, preempted and restarted by itself."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from paramserver.errors import NotReady
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.children import read_tail
from paramserver.launch.guardian import Guardian
from paramserver.launch.launcher import LaunchJob, PeerStatus
from paramserver.launch.managers.slurm.commands import (
    Refused,
    call,
    peer_script,
    without_slurm_messages,
)
from paramserver.launch.managers.slurm.nodes import (
    SlurmNode,
    check_capacity,
    list_nodes,
    megabytes,
)

MIN_QUERY_INTERVAL = 1.0
"""The shortest interval between calls of ``squeue``, in seconds."""
MAX_QUERY_INTERVAL = 30.0
"""The seconds up to which the interval between calls of ``squeue`` grows while no job changes."""
SPREAD_TIMEOUT = 20.0
"""Seconds for which a queued job is restricted to half of the nodes, in order to spread the peers over
several hosts.

After that it may run on any node.
"""
MAX_EXCLUDE_LENGTH = 100_000
"""The longest list of nodes to pass to ``--exclude``. Linux limits one argument to 128 KiB."""
BOOTSTRAP_FILE = "bootstrap.json"
_QUEUED = frozenset({"PENDING", "CONFIGURING", "SUSPENDED"})
_LOST = frozenset({"BOOT_FAIL", "CANCELLED", "DEADLINE", "NODE_FAIL", "PREEMPTED", "REVOKED"})
_CAUSES = {state: state.lower().replace("_", " ") for state in (*_LOST, "OUT_OF_MEMORY")} | {
    "TIMEOUT": "time limit"
}
_NEVER = re.compile(
    r"BadConstraints|Partition(Config|NodeLimit|TimeLimit)|\w+Max\w*Per(Job|Node)\w*"
)
"""The reasons for which a job stays pending until someone changes the job or the cluster."""
_NODES_DOWN = "Required node not available"


def parse_queue(output: str) -> dict[str, PeerStatus]:
    """Return the statuses by job ID, from lines of ``ID|state|wait status|host|partitions|reason``."""
    statuses = {}
    for job_id, state, wait_status, host, partitions, reason in re.findall(
        r"(?m)^(\d+)\|(\w+)\|(\d*)\|(.*?)\|(.*?)\|(.*)$", output
    ):
        host = None if host in ("", "n/a") else host
        reason = reason.strip()
        if "," in partitions and _NEVER.fullmatch(reason):
            # Slurm shows the reason of the partition that it has tried last. Another may take the job,
            # so the status must not match `_NEVER`.
            reason += f" in one of the partitions {partitions}"
        if state in _QUEUED:
            reason = reason if state == "PENDING" else state.lower()
            status = PeerStatus("pending", "" if reason == "None" else reason)
        elif state in _CAUSES:
            status = PeerStatus("exited", f"Slurm job {job_id}: {_CAUSES[state]}", host=host)
        elif state in ("COMPLETED", "FAILED"):
            code = int(wait_status or 0) >> 8 & 0xFF
            signal = int(wait_status or 0) & 0x7F
            status = PeerStatus("exited", exit_code=-signal or code, host=host)
        else:  # also COMPLETING, while the peer drains
            status = PeerStatus("running", host=host)
        statuses[job_id] = status
    return statuses


def query_interval(unchanged: float) -> float:
    """Return the seconds to wait before polling Slurm's queue again.

    The interval grows with ``unchanged``, the seconds for which no job has changed its state.
    """
    return min(max(unchanged / 4, MIN_QUERY_INTERVAL), MAX_QUERY_INTERVAL)


@dataclass(slots=True)
class _Submission:
    """The latest batch job of a peer.

    If the job excludes half of the nodes, ``spread_until`` is the time at which it stops doing so.
    """

    job_id: str
    output: Path
    spread_until: float | None
    status: PeerStatus
    error: str = ""

    def current(self) -> PeerStatus:
        """Return the job's status. A job with output is running, even if ``squeue`` lags behind."""
        queued = self.status.state == "pending" and self.status.detail != "suspended"
        return PeerStatus("running") if queued and read_tail(self.output) else self.status

    def fail(self, error: str) -> None:
        self.status = replace(self.status, state="exited", exit_code=NotReady.exit_code)
        self.error = f"paramserver: Slurm job {self.job_id} {error}\n"


class BatchJobs:
    """Submits peers with ``sbatch``, and follows all of them with one ``squeue``.

    Args:
        job: The description of the run's peers.
        name: The Slurm job name that all peers share. No other Slurm job has this name.
        directory: The private directory, on a file system that the nodes share.

    Attributes:
        cancel_script: Shell code that cancels all jobs.
    """

    def __init__(self, job: LaunchJob, name: str, directory: Path) -> None:
        self._job = job
        self._name = name
        self._directory = directory
        self._mine = [f"--user={os.getuid()}", f"--name={name}"]
        self.cancel_script = (
            f"for delay in 5 15 0; do {shlex.join(['scancel', '--quiet', *self._mine])} && exit; "
            "sleep $delay; done; exit 1"
        )
        self._nodes: list[SlurmNode] = []
        self._submissions: dict[str, _Submission] = {}
        self._changed_at = self._query_at = 0.0
        self._failure: NotReady | None = None

    def connect(self) -> list[SlurmNode]:
        """Check that Slurm would accept a worker's job, and return the nodes of its partition."""
        worker = list(self._job.commands)[-1]
        try:
            _, estimate = call(["sbatch", "--test-only", *self._options(worker)], "#!/bin/sh\n")
        except Refused as error:
            estimate = str(error)
            if _NODES_DOWN not in estimate:  # they may come back
                raise self._refusal(worker, error) from None
        chosen = re.search(r"in partition (\S+)", estimate)
        partition = self._job.config.slurm.partition or (chosen[1] if chosen else None)
        self._nodes = list_nodes(f"--partition={partition}" if partition else "--all")
        check_capacity(self._job, self._nodes, f"partition {partition}" if partition else "Slurm")
        return self._nodes

    def _options(self, name: str) -> list[str]:
        """Return the options for a peer's resources. The user's options come last, so they win."""
        config = self._job.config.slurm
        size = megabytes(self._job)
        values = {
            "partition": config.partition,
            "account": config.account,
            "qos": config.qos,
            "time": config.time,
            "cpus-per-task": self._job.cpus,
            "mem": f"{size}M" if size else None,
            "gres": "gpu:1" if self._job.commands[name].gpus else None,
        }
        options = [f"--{key}={value}" for key, value in values.items() if value is not None]
        return [*options, *config.options]

    def _refusal(self, name: str, error: Refused) -> NotReady:
        return NotReady(
            f"Slurm refuses a job with {shlex.join(self._options(name))} ({error}): change "
            "launch.slurm, or the resources per peer"
        )

    def start(self, name: str, bootstrap: BootstrapInfo, output: Path, guardian: Guardian) -> None:
        """Submit a peer's job."""
        secret = self._directory / BOOTSTRAP_FILE
        if not secret.exists():
            bootstrap.write(secret)
        script = peer_script(self._job, name, "--bootstrap", str(secret))
        words = [
            *("sbatch", "--parsable", f"--job-name={self._name}", "--nodes=1", "--ntasks=1"),
            *("--no-requeue", "--export=ALL", f"--output={str(output).replace('%', '%%')}"),
            *self._options(name),
        ]
        reply = None
        spread_until = None
        if excluded := self._other_half(name):
            with contextlib.suppress(Refused):  # no node of its own half is suitable
                reply, _ = call([*words, f"--exclude={excluded}"], script, [guardian.lifeline])
                spread_until = time.monotonic() + SPREAD_TIMEOUT
        if reply is None:
            try:
                reply, _ = call(words, script, [guardian.lifeline])
            except Refused as error:
                raise self._refusal(name, error) from None
        if (job_id := re.search(r"(?m)^(\d+)(;.*)?$", reply)) is None:
            raise NotReady(f"sbatch printed no job ID: {reply.strip()[:100]!r}")
        self._submissions[name] = _Submission(
            job_id[1], output, spread_until, PeerStatus("pending")
        )
        self._changed_at = time.monotonic()
        self._query_at = self._changed_at + MIN_QUERY_INTERVAL

    def _other_half(self, name: str) -> str:
        """Return the half of the nodes that a peer's job should exclude, as a comma-separated list.

        Peers exclude alternating halves, because Slurm would otherwise pack them all onto one node. The
        result is empty if the peers cannot be spread, or if the user's options select nodes.
        """
        names = list(self._job.commands)
        chosen = ("--exclude", "--nodelist")
        if len(names) < 2 or any(one.startswith(chosen) for one in self._job.config.slurm.options):
            return ""
        other = ",".join(node.name for node in self._nodes[1 - names.index(name) % 2 :: 2])
        return other if len(self._nodes) > 1 and len(other) < MAX_EXCLUDE_LENGTH else ""

    def poll(self) -> Mapping[str, PeerStatus]:
        """Return each job's status, which may be `MAX_QUERY_INTERVAL` old."""
        if time.monotonic() >= self._query_at:
            try:
                self._query()
                self._failure = None
            except NotReady as error:
                self._failure = error
            now = time.monotonic()
            self._query_at = now + query_interval(now - self._changed_at)
        if self._failure is not None:
            raise self._failure.copy()
        return {name: submission.current() for name, submission in self._submissions.items()}

    def _query(self) -> None:
        columns = "--Format=JobID:|,State:|,exit_code:|,BatchHost:|,Partition:|,Reason:"
        output, _ = call(["squeue", "--noheader", "--all", "--states=all", columns, *self._mine])
        statuses = parse_queue(output)
        now = time.monotonic()
        for one in self._submissions.values():
            if one.status.state != "exited":
                gone = PeerStatus("exited", f"Slurm no longer lists job {one.job_id}")
                status = statuses.get(one.job_id, gone)
                if status.state != one.status.state:
                    self._changed_at = now
                one.status = status
                self._review(one, now)

    def _review(self, one: _Submission, now: float) -> None:
        """Release or cancel a job that cannot start, and explain a job that failed without output."""
        status = one.status
        if status.state == "pending":
            never = _NEVER.fullmatch(status.detail)
            if one.spread_until is not None and (never or now >= one.spread_until):
                with contextlib.suppress(Refused):  # it has just started
                    call(["scontrol", "update", f"JobId={one.job_id}", "ExcNodeList="])
                one.spread_until = None
            elif never:
                call(["scancel", one.job_id])
                one.fail(f"can never start ({status.detail}): change launch.slurm, or ask for less")
        elif status.exit_code and not read_tail(one.output):
            one.fail(
                f"could not write to {self._directory.parent}: set launch.slurm.directory to a "
                "directory that the compute nodes share with this machine"
            )

    def logs(self, name: str) -> str:
        """Return the end of the output of a peer's job."""
        if (one := self._submissions.get(name)) is None:
            return ""
        return without_slurm_messages(read_tail(one.output)) + one.error

    def close(self) -> None:
        """Do nothing: Slurm owns the jobs."""
