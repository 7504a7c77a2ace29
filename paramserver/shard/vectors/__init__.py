"""The vectors of solvers such as L-BFGS, which are sharded like the weights."""
