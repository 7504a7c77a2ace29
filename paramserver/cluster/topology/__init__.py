"""Finds the well-connected hosts, to which the leader confines chains."""
