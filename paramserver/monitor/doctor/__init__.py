"""Diagnoses a machine and its connections to a cluster, for ``paramserver doctor``.

The health of a running cluster is assessed by `paramserver.monitor.health` instead.

- `machine` runs the checks of this machine, each of which is a module in `checks`. Start reading there.
- `findings` formats the output, and `report` writes the file of ``--report``.
- `probe_process` runs `device_probe` and `network_probe` in subprocesses with a timeout.
- `cluster` tests the connections to and from each peer, and `dial_back` is the peers' side of that.
- `rotation` compares the secrets of a cluster's processes.
- `messages` has the requests of these tests, and of `paramserver.monitor.links`.
"""
