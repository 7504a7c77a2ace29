"""Shows operators what a cluster and its runs are doing.

This package only observes. Failures are detected and repaired by `paramserver.cluster`, and the
commands that print its output are in `paramserver.cli` and `nodes.cli`.

- `status` builds the status document, and serves it as a page, JSON and metrics. Start reading there.
- `health` finds the cluster's problems and the peers that cause them.
- `events` turns a run's events into progress displays and logs.
- `tracking` writes learning curves to TensorBoard and MLflow.
- `doctor` checks a machine and its connections to a cluster.
- `planning` predicts a run's traffic and throughput.
"""
