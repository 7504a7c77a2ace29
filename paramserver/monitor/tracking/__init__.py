"""Writes a run's learning curves to TensorBoard and MLflow.

The run's own record is ``events.jsonl``, which `paramserver.monitor.events` writes.

- `tracker` receives the run's events, and writes on a thread of its own. Start reading there.
- `curves` turns events into the points of named curves.
- `tensorboard_writer` and `mlflow_writer` store those points.
"""
