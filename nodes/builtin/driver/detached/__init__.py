"""A recipe's run that outlives its submitter; see `paramserver.training.detached`."""
