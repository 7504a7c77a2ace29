"""The checkpoints of runs, which are a table's checkpoints with the scheduler's state added.

- `saved` finds the checkpoint that a run resumes from, and falls back if it is damaged. Start there.
- `run_log` commits a driver's checkpoints, and copies a checkpoint from one run directory to another.
- `checkpointer` takes consistent snapshots while the run trains, and restores them.
- `chains` bounds and extends the chains of incremental checkpoints, and merges their rows.
- `export` assembles a model file from a snapshot or from a checkpoint.
- `warm_start` presents the weights of a model as the slices of a checkpoint.
- `reslicing` presents a checkpoint with other slices than it was written with.
- `optimizer_state` copies the state that a warm start keeps from the earlier run's checkpoint.
"""
