"""The commands of ``paramserver`` that need models, datasets or recipes.

These modules parse options and print results. The work is done in `nodes.run`, `nodes.builtin` and
`nodes.frameworks`. The commands that operate a cluster are in `paramserver.cli`.

- `main` lists all commands. Start reading there.
- `train`, `run` and `search` train models, and `options` has the options that they share.
  `foreground` runs their sessions in the terminal.
- `worker` starts a worker, and `check` rehearses failures with a script.
- `runs` lists, controls, copies and deletes runs.
- `model` evaluates, predicts, generates and serves, and `convert` imports and exports models.
  `prediction_file` decides what ``predict`` may replace.
- `describe` and `config` inspect data, models and settings before a run, and `doctor` checks machines.
"""
