"""The cost model, which predicts a run's traffic and throughput on a given cluster.

This package does no I/O. `nodes.builtin.planning` measures the machine and chooses the settings.

- `timings` describes the speed of a machine and its link.
- `traffic` counts the frames and bytes of a step. Start reading there.
- `throughput` predicts the duration of a step and names its bottleneck.
- `local_steps` lists the numbers of local steps that suit DiLoCo.
"""
