"""The checkpoints of runs: their files, and how the driver takes them from the shards."""
