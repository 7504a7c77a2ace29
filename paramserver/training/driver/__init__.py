"""The driver of a run, which submits the run, follows it, and writes its files.

The driver does not assign work or take part in training steps. That is done by `paramserver.scheduler`
and `paramserver.training.worker`.

- `driver` drives one attempt of a run. Start reading there.
- `plan` describes what to train and where to start, and `restarts` begins new attempts.
- `ownership` decides which driver owns a run, and fences earlier drivers.
- `saver` decides when and how to write checkpoints and models, and `script_saver` does so for scripts.
- `best_model` and `directory` manage the files in the run's directory.
"""
