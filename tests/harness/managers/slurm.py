"""A Slurm cluster of two nodes with two CPUs and one pretended GPU each, without accounting."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import psutil
import pytest

from tests.harness.managers.sandbox import Sandbox, open_sandbox, wait_for

TIMEOUT = 120.0
CONFIGURATION = """\
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
AuthInfo=socket={directory}/munge.socket
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
ProctrackType=proctrack/linuxproc
MpiDefault=none
MailProg=/bin/true
MessageTimeout=60
ReturnToService=2
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
DefMemPerCPU=500
GresTypes=gpu
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
SchedulerParameters=batch_sched_delay=0,sched_interval=1,bf_interval=1
SlurmdParameters=config_overrides
StateSaveLocation={directory}/state
SlurmctldPidFile={directory}/slurmctld.pid
SlurmdSpoolDir={directory}/%n
SlurmdPidFile={directory}/%n.pid
NodeName=n[1-2] NodeHostname=localhost NodeAddr=127.0.0.1 Port=[17001-17002] CPUs=2 \
RealMemory=2000 Gres=gpu:1
PartitionName=main Nodes=ALL Default=YES MaxTime=60
PartitionName=urgent Nodes=ALL PriorityTier=2
"""


@dataclass(frozen=True)
class Slurm:
    """A `Manager` as seen from a login node, or from inside the job ``allocation``."""

    sandbox: Sandbox
    directory: Path
    environment: Mapping[str, str]
    allocation: str | None = None
    options: Sequence[str] = ("--on", "slurm", "--peers", "2")

    def call(self, *words: str) -> str:
        """Run a command as on a login node, and return its output."""
        env = {"SLURM_CONF": self.environment["SLURM_CONF"]}
        done = self.sandbox.run(words, env, cwd=self.directory)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def submit(self, script: str, *options: str) -> str:
        """Submit a batch job, wait until it runs, and return its ID."""
        job = self.call("sbatch", "--parsable", *options, f"--wrap={script}")
        wait_for(lambda: self.state(job) == "RUNNING", lambda: self.state(job), TIMEOUT)
        return job

    def state(self, job: str) -> str:
        """Return a job's state."""
        return self.call("squeue", "--noheader", "--states=all", "--format=%T", f"--jobs={job}")

    def kill_node(self, peer: psutil.Process) -> None:
        """Kill a peer's task; if it has a job of its own, also mark its node as down."""
        node = peer.environ()["SLURMD_NODENAME"]
        peer.kill()
        if self.allocation is None:
            self.call("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=test")

    def leftovers(self) -> list[str]:
        """Describe the jobs, steps and helper processes of any run."""
        jobs = self.call("squeue", "--noheader", "--format=%j %i %T").splitlines()
        steps = self.call("squeue", "--noheader", "--steps", "--format=%j %i").splitlines()
        commands = [" ".join(words) for words in self.sandbox.processes().values()]
        return [
            *(one for one in jobs + steps if one.startswith(("paramserver", "peer-"))),
            *(one for one in commands if "paramserver-" in one or "--job-name=peer-" in one),
        ]

    def reset(self) -> None:
        """Cancel all jobs, and wait until both nodes are idle."""
        self.call("scancel", "--me")

        def states() -> list[str]:
            return self.call("sinfo", "-hN", "--partition=main", "--format=%T").split()

        for node, state in zip(("n1", "n2"), states(), strict=True):
            if state.startswith("down"):
                self.sandbox.run(
                    ["scontrol", "update", f"NodeName={node}", "State=RESUME"], self.environment
                )
        wait_for(lambda: [one.rstrip("*") for one in states()] == ["idle"] * 2, states, TIMEOUT)
        self.call("srun", "--nodes=2", "true")  # a node that was down must respond first

    def allocate(self, *options: str) -> Slurm:
        """Return the cluster as the script of a batch job with these options sees it."""
        saved = self.directory / "environment"
        saved.unlink(missing_ok=True)
        job = self.submit(f"env -0 >env.tmp && mv env.tmp {saved} && exec sleep infinity", *options)
        wait_for(saved.exists, lambda: self.state(job), TIMEOUT)
        pairs = (line.partition("=") for line in saved.read_text().split("\0"))
        variables = {key: value for key, _, value in pairs if key.startswith("SLURM")}
        return replace(self, environment=variables, allocation=job)


@contextlib.contextmanager
def run_slurm() -> Iterator[Slurm]:
    """Yield a running cluster. Skips the test if Slurm is not installed."""
    path = f"{os.environ['PATH']}:/usr/sbin"
    if not all(shutil.which(name, path=path) for name in ("slurmctld", "slurmd", "munged", "srun")):
        pytest.skip("Slurm is not installed: run scripts/test --integration")
    # Not pytest's directory, whose path may be too long for a socket.
    with tempfile.TemporaryDirectory(prefix="slurm-") as name, open_sandbox() as sandbox:
        directory = Path(name)
        host = socket.gethostname().partition(".")[0]
        for inner in ("state", "n1", "n2"):
            (directory / inner).mkdir()
        (directory / "slurm.conf").write_text(CONFIGURATION.format(host=host, directory=name))
        (directory / "gres.conf").write_text("Name=gpu File=/dev/full\n")
        (directory / "munge.key").write_bytes(os.urandom(128))
        (directory / "munge.key").chmod(0o600)
        env = {"SLURM_CONF": f"{name}/slurm.conf", "PATH": path}
        log = directory / "daemons.log"
        files = [f"--{kind}-file={name}/munge.{kind}" for kind in ("key", "pid", "seed")]
        sandbox.start(["munged", "-F", "-f", f"--socket={name}/munge.socket", *files], log, env)
        wait_for((directory / "munge.socket").exists, log.read_text, TIMEOUT)
        sandbox.start(["slurmctld", "-D"], log, env)
        for node in ("n1", "n2"):
            sandbox.start(["slurmd", "-D", "-N", node], log, env)
        sinfo = ["sinfo", "-h", "--partition=main", "--format=%D %T"]
        wait_for(lambda: sandbox.run(sinfo, env).stdout == "2 idle\n", log.read_text, TIMEOUT)
        yield Slurm(sandbox, directory, env)
