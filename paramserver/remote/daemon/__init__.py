"""The daemons that keep a run over SSH going on its hosts while the user's machine is away.

Each host has one daemon for each run. The run is a detached run (`paramserver.remote.detached`),
whose storage is a private directory on its driver's host.

- `failover` runs in the user's command, and appoints the driver's host. Start reading there.
- `election` lets three or more hosts do so by themselves. Both use `polling`, and number their `terms`.
- `takeover` is the state machine of both, and `lifecycle` is that of a daemon.
- `service` is the daemon. On the driver's host, `driving` runs drivers and `readers` serves the run.
- `peers` runs the peers that the driver's `launcher` wants on a host; they exchange `peer_messages`.
- `login` starts a daemon through SSH, with its `job`; `__main__` is that process.
- `local_driver` starts daemons that only run peers, for a driver on the user's machine.
- `messages` defines what the user's command, the daemons and the driver say to each other.
"""
