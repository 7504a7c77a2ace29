"""Drain this Ray node when EC2 announces that it will reclaim the spot instance.

Usage: python drain_on_interruption.py HEAD_ADDRESS

EC2 gives two minutes' notice, but Ray does not watch for it. Once the node drains, its peers hand
over their weights and their work, so the run repeats nothing.
"""

import subprocess
import sys
import time
import urllib.request

import ray

METADATA = "http://169.254.169.254/latest"
POLL_SECONDS = 5


def is_interrupted() -> bool:
    """Ask the instance metadata service (IMDSv2), which answers 404 until there is a notice."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
    try:
        request = urllib.request.Request(f"{METADATA}/api/token", headers=lifetime, method="PUT")
        with opener.open(request, timeout=2) as reply:
            token = {"X-aws-ec2-metadata-token": reply.read().decode()}
        request = urllib.request.Request(f"{METADATA}/meta-data/spot/instance-action", None, token)
        with opener.open(request, timeout=2):
            return True
    except OSError:
        return False


def main(address: str) -> None:
    """Wait for the notice, and then drain the node that this machine runs."""
    ray.init(address=address)
    node = ray.get_runtime_context().get_node_id()
    ray.shutdown()
    while not is_interrupted():
        time.sleep(POLL_SECONDS)
    options = {
        "address": address,
        "node-id": node,
        "reason": "DRAIN_NODE_REASON_PREEMPTION",
        "reason-message": "EC2 spot interruption",
        "deadline-remaining-seconds": 120 - POLL_SECONDS,
    }
    command = [sys.executable, "-m", "ray.scripts.scripts", "drain-node"]
    subprocess.run([*command, *(f"--{key}={value}" for key, value in options.items())], check=True)


if __name__ == "__main__":
    main(sys.argv[1])
