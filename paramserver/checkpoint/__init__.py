"""Checkpoints: the on-disk format, and taking consistent snapshots while a run trains."""
