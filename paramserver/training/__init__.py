"""Trains a model on a cluster, without knowing the model or the format of its data.

A run has one driver and any number of workers. This package implements both. It does not decide which
worker computes what (`paramserver.scheduler`), apply updates (`paramserver.shard`), define the files of
checkpoints (`paramserver.checkpoint`) or contain any model (`nodes`).

- `task` defines the protocols that a kind of model implements. Start reading there.
- `driver` submits a run, follows it, and saves its checkpoints and its model.
- `worker` pulls weights, computes and pushes, in each consistency model.
- `blobs` delivers the training data from the driver to the workers.
- `detached` keeps a run going after the process that submitted it has exited.
- `context` lists the parts of a peer that a driver or a worker may use.
- `events` and `result` describe a run's progress and its outcome.
"""
