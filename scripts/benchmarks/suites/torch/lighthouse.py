"""Runs torchft's coordinator on loopback, and prints its address."""

import signal
import sys

from scripts.benchmarks.harness.frameworks import load

HEARTBEAT_TIMEOUT_MS = 300
"""Three heartbeats. The survivors wait this long for a dead replica; the default is 5 s."""


def main() -> None:
    """Serve until killed."""
    server = load("torchft.coordination").LighthouseServer(
        "127.0.0.1:0",
        min_replicas=1,
        join_timeout_ms=1000,
        quorum_tick_ms=10,
        heartbeat_timeout_ms=HEARTBEAT_TIMEOUT_MS,
    )
    print(f"listening on port {server.address().rpartition(':')[2]}.", file=sys.stderr, flush=True)
    signal.pause()


if __name__ == "__main__":
    main()
