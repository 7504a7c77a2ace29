"""Training a run with a solver, such as L-BFGS, instead of a stochastic optimizer.

The solver runs on the driver, its vectors stay on the shards, and each evaluation of its objective is
one BSP step of the workers. The algorithms themselves are in the parent package.

- `run` has the loop over minibatches, and decides when checkpoints are taken. Start reading there.
- `objective` evaluates the loss and its gradient by having the workers compute a step.
- `state` saves the solver in a checkpoint, and reads it back.
- `checks` validates a recipe's solver settings.
"""
