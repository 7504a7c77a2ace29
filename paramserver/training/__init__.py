"""Training on a cluster, independent of any model or data format; see `task.Task`."""
