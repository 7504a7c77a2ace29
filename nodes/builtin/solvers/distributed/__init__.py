"""Training with a batch optimizer such as L-BFGS: its objective, its loop and its checkpoint state."""
