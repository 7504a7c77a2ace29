"""Calls Slurm's commands, and writes the script that starts a peer on a compute node."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Sequence

from paramserver.errors import NotReady
from paramserver.launch.launcher import LaunchJob

COMMAND_TIMEOUT = 120.0
"""Seconds to wait for a command. Slurm's own timeouts are shorter by default."""
STARTED = "started by Slurm on "
"""The start of the first line that a peer's script prints. The node's name follows it."""
_CLUSTER_VARIABLES = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT", "SLURM_CLUSTERS")
_NOISE = re.compile(r"^(\w+: (error|fatal): |allocation failure: |Batch job submission failed: )+")
_UNREACHABLE = re.compile(
    r"Unable to contact|timed out|Zero Bytes|configuration source|authentication", re.IGNORECASE
)


class Refused(NotReady):
    """Slurm was reachable, but refused a request."""


def environment() -> dict[str, str]:
    """Return this process's environment without the description of an enclosing job.

    A new job or step would inherit its task count, memory and CPU binding from those variables.
    """
    return {
        name: value
        for name, value in os.environ.items()
        if name in _CLUSTER_VARIABLES
        or not name.startswith(("SLURM_", "SRUN_", "SQUEUE_", "SINFO_"))
    }


def call(words: Sequence[str], script: str = "", pass_fds: Sequence[int] = ()) -> tuple[str, str]:
    """Run one of Slurm's commands with ``script`` as its input; return its stdout and stderr.

    Raises:
        Refused: The command failed. The message is Slurm's reason alone.
        NotReady: Slurm is not installed, or does not respond.
    """
    try:
        done = subprocess.run(
            words,
            input=script,
            capture_output=True,
            text=True,
            errors="replace",
            env=environment(),
            pass_fds=pass_fds,
            start_new_session=True,  # Ctrl-C is for the driver, which stops gracefully
            timeout=COMMAND_TIMEOUT,
            check=False,
        )
    except OSError as error:
        raise NotReady(
            f"--on slurm cannot run {words[0]} ({error.strerror}): run this command on a login "
            "node of the cluster, or inside an allocation"
        ) from error
    except subprocess.TimeoutExpired:
        raise NotReady(f"Slurm's {words[0]} did not respond in {COMMAND_TIMEOUT:g} s") from None
    if done.returncode == 0:
        return done.stdout, done.stderr
    lines = [_NOISE.sub("", line).strip() for line in done.stderr.splitlines() if line.strip()]
    if _UNREACHABLE.search(done.stderr):
        raise NotReady(f"cannot reach Slurm ({lines[-1]}): check it with `scontrol ping`")
    raise Refused("; ".join(dict.fromkeys(lines)) or f"{words[0]} failed")


def peer_script(job: LaunchJob, name: str, *bootstrap: str) -> str:
    """Return the Bash script that runs the setup lines, and then runs the peer with ``exec``.

    Args:
        job: The job.
        name: The peer's name.
        bootstrap: The option that tells the peer where to find its secret.
    """
    command = job.commands[name]
    setup = job.config.slurm.setup
    variables = [f"{key}={value}" for key, value in command.environment.items()]
    lines = [
        "#!/bin/bash",
        f'echo "{STARTED}$SLURMD_NODENAME"',
        "set -e",
        """trap 'echo "paramserver: launch.slurm.setup failed at: $BASH_COMMAND"; exit 3' ERR""",
        *(["{ :", *setup, "} </dev/null"] if setup else []),  # stdin may be the lifeline
        # Without a shell in between, Slurm's signals reach the peer.
        shlex.join(["exec", "env", *variables, *command.argv(*bootstrap)]),
    ]
    return "\n".join(lines) + "\n"


def without_slurm_messages(output: str) -> str:
    """Remove Slurm's lines from a peer's output, so that it ends with the peer's own error."""
    return re.sub(r"(?m)^(\[.*\] )?(srun|slurmstepd[\w.-]*): .*\n?", "", output)
