"""`paramserver plan`: measures a step, predicts each mode on a cluster, and chooses the settings."""
