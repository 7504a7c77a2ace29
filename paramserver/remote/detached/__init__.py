"""Detached runs, which continue after the process that submitted them has exited.

A detached run's inputs, state and outputs are kept in ``cluster.storage``. A shard starts its driver,
and another shard starts a new driver if the first one fails. The training itself is done by
`paramserver.training.driver`, as in any other run.

- `stored` defines the files in the storage, and how tenures fence earlier drivers. Start reading there.
- `service` answers requests about stored runs.
- `host` runs on each shard. It offers that service, and starts the runs' drivers.
- `writer` runs in a driver, and copies the run's logs and models to the storage.
- `replication` copies a run to a second machine, if its storage is the disk of its driver's host.
- `submission` splits a run's input files into parts.
- `client` submits, lists, stops and downloads runs, with the requests in `messages`.
"""
