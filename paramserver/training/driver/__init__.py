"""The driver of a run, which submits the run, follows it, and writes its files.

The driver does not assign work or take part in training steps. That is done by `paramserver.scheduler`
and `paramserver.worker`.

- `base` drives one attempt of a run. Start reading there. `driver` extends it for runs whose weights
  are in a table, and `script_driver` for scripts.
- `plan` describes what to train and where to start, and `restarts` begins new attempts.
- `spreading` gives a run's table enough slices for its hosts.
- `diagnosis` explains why a run does not start or has stalled, and `overload` whether to wait for it.
- `ownership` decides which driver owns a run, and fences earlier drivers.
- `saver` writes checkpoints and models. `table_saver` and `script_saver` extend it likewise.
- `best_model` and `directory` manage the files in the run's directory.
"""
