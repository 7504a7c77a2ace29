"""Training scripts written for other frameworks, as the workers of a run."""
