"""The scheduler: assigns a training run's work to workers and tracks their results."""
