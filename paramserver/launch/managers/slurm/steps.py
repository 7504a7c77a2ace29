"""Runs each peer as a Slurm job step, inside an allocation that ``sbatch`` or ``salloc`` made."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from paramserver.errors import NotReady, UserError
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.children import STOP_TIMEOUT, read_tail
from paramserver.launch.guardian import Guardian
from paramserver.launch.launcher import LaunchJob, PeerStatus
from paramserver.launch.managers.slurm.commands import (
    STARTED,
    Refused,
    call,
    environment,
    peer_script,
    without_slurm_messages,
)
from paramserver.launch.managers.slurm.nodes import (
    SlurmNode,
    check_capacity,
    count_gpus,
    list_nodes,
    megabytes,
)

SPREAD_TIMEOUT = 5
"""Seconds for which a step waits for the node that was chosen for it, before it takes any node."""
FIRST_SPECIAL_STEP = 0xFFFFFFF0
"""Steps with this ID or a higher one, such as the shell of ``salloc``, occupy no resources."""
SIGNAL_BASE = 128
"""``srun`` exits with this plus the number of the signal that killed its task."""


def parse_allocation(details: str) -> list[tuple[str, int, int, int]]:
    """Return (host list, CPUs, megabytes, GPUs) per node, from ``scontrol --details show job``."""
    shares = []
    for hosts, ids, size, gres in re.findall(
        r"\bNodes=(\S+) CPU_IDs=([\d,-]+) Mem=(\d+) GRES\w*=(\S*)", details
    ):
        spans = [[int(end) for end in span.split("-")] for span in ids.split(",")]
        cpus = sum(span[-1] - span[0] + 1 for span in spans)
        shares.append((hosts, cpus, int(size), count_gpus(gres)))
    return shares


@dataclass(slots=True)
class _Step:
    """The ``srun`` process that most recently started a peer as a Slurm job step.

    ``node`` is the node that was requested for the step, and ``host`` is where it actually runs.
    """

    process: subprocess.Popen[bytes]
    output: Path
    node: str | None
    host: str | None = None

    def close_lifeline(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.close()


class JobSteps:
    """Starts peers with ``srun``, whose standard input is the lifeline. Never polls the controller.

    Args:
        job: The description of the run's peers.
        allocation: The ID of the enclosing Slurm job.

    Attributes:
        cancel_script: The shell code with which the `Guardian` stops the peers. Every ``srun`` joins
            the guardian's process group.
    """

    # On NFS, the directory "$1" cannot be removed while srun has a file in it open.
    cancel_script = 'kill -TERM 0; [ ! -e "$1" ] || { sleep 3; rm -rf -- "$1"; }'

    def __init__(self, job: LaunchJob, allocation: str) -> None:
        self._job = job
        self._allocation = allocation
        self._nodes: list[SlurmNode] = []
        self._steps: dict[str, _Step] = {}
        step = os.environ.get("SLURM_STEP_ID", "")
        self._inside_step = step.isdecimal() and int(step) < FIRST_SPECIAL_STEP

    def connect(self) -> list[SlurmNode]:
        """Check that the allocation is active and large enough, and return its nodes."""
        tasks = os.environ.get("SLURM_STEP_NUM_TASKS", "1")
        if self._inside_step and tasks != "1":
            raise UserError(
                f"srun started {tasks} copies of this command: run it once, without srun; it starts "
                "its own job steps"
            )
        if self._inside_step and self._job.config.gpus:
            raise UserError(
                "the job step that runs this command holds the GPUs: run it without srun, in the "
                "script of sbatch or the shell of salloc"
            )
        details = ""
        with contextlib.suppress(Refused):
            details, _ = call(["scontrol", "--details", "show", "job", self._allocation])
        if "JobState=RUNNING" not in details:
            raise NotReady(
                f"Slurm job {self._allocation} (SLURM_JOB_ID) is not running: get a new "
                "allocation, or unset the variable to submit jobs"
            )
        self._nodes = [
            SlurmNode(node.name, node.address, *share)
            for hosts, *share in parse_allocation(details)
            for node in list_nodes("--all", f"--nodes={hosts}")
        ]
        check_capacity(self._job, self._nodes, f"the allocation (Slurm job {self._allocation})")
        return self._nodes

    def start(self, name: str, bootstrap: BootstrapInfo, output: Path, guardian: Guardian) -> None:
        """Start a peer as a Slurm job step, on the node with the fewest peers that has room for it."""
        others = [step for other, step in self._steps.items() if other != name]
        used = Counter(one.host or one.node for one in others if one.process.returncode is None)
        gpu = bool(self._job.commands[name].gpus)
        free = [one.name for one in self._nodes if used[one.name] < one.slots(self._job, gpu=gpu)]
        # the same for all steps
        self._bootstrap = bootstrap
        self._group = guardian.group
        self._run(name, output, min(free, key=used.__getitem__, default=None))

    def _run(self, name: str, output: Path, node: str | None) -> None:
        words = [
            *("srun", f"--jobid={self._allocation}", f"--job-name={name}", "--export=ALL"),
            *("--nodes=1", "--ntasks=1", f"--cpus-per-task={self._job.cpus}", "--mpi=none"),
            # By default, the first step on a node takes all of its CPUs, memory and GPUs.
            *(["--overlap", "--cpu-bind=none"] if self._inside_step else ["--exact"]),
            f"--mem={megabytes(self._job) or 0}M",
            "--gres=gpu:1" if self._job.commands[name].gpus else "--gres=none",
            *([f"--nodelist={node}", f"--immediate={SPREAD_TIMEOUT}"] if node else []),
            *("/bin/bash", "-c", peer_script(self._job, name, "--lifeline", "0")),
        ]
        with output.open("wb") as file:
            process = subprocess.Popen(
                words,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=file,
                stderr=file,
                env=environment(),
                process_group=self._group,
            )
        assert process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # srun exited; its output says why
            process.stdin.write(self._bootstrap.encode())
        if name in self._steps:
            self._steps[name].close_lifeline()
        self._steps[name] = _Step(process, output, node)

    def poll(self) -> Mapping[str, PeerStatus]:
        """Return each step's status."""
        return {name: self._status(name, step) for name, step in list(self._steps.items())}

    def _status(self, name: str, step: _Step) -> PeerStatus:
        code = step.process.poll()
        if step.host is None:
            with contextlib.suppress(OSError), step.output.open(errors="replace") as file:
                started = re.search(rf"(?m)^{STARTED}(.*)\n", file.read(1 << 20))
                step.host = started[1] if started else None
        if step.host is not None:
            if code is None:
                return PeerStatus("running", host=step.host)
            if code == 0:  # a peer never exits with 0, but srun does when the node fails
                return PeerStatus("exited", "its job step ended", host=step.host)
            code = SIGNAL_BASE - code if code > SIGNAL_BASE else code
            return PeerStatus("exited", exit_code=code, host=step.host)
        if code is None:
            busy = step.node is None  # srun itself says so only after a minute or more
            return PeerStatus("pending", "other job steps occupy the allocation" if busy else "")
        if step.node is not None:  # that node is busy or down
            with contextlib.suppress(OSError):
                self._run(name, step.output, None)
                return PeerStatus("pending")
        return PeerStatus("exited", exit_code=NotReady.exit_code)

    def logs(self, name: str) -> str:
        """Return the end of a peer's output, or the reason for which ``srun`` did not start it."""
        if (step := self._steps.get(name)) is None:
            return ""
        output = read_tail(step.output)
        return without_slurm_messages(output) if step.host is not None else output

    def close(self) -> None:
        """Tell all peers to exit, and wait for their ``srun`` processes, killing any that hang."""
        for step in self._steps.values():
            step.close_lifeline()
        for step in self._steps.values():
            try:
                step.process.wait(STOP_TIMEOUT)
            except subprocess.TimeoutExpired:
                step.process.kill()
                step.process.wait()
