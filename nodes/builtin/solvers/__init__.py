"""Full-batch solvers for sharded vectors, which they access only by name and through dot products."""
