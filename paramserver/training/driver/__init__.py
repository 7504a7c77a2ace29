"""The driver of a run: submit it, follow it, checkpoint it, and restart it after a loss."""
