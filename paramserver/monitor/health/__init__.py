"""The health of a cluster: what is wrong, and which peer causes it."""
