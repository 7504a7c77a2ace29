"""Full-batch solvers, such as L-BFGS, for weights that are spread over the shards.

A solver never reads the elements of a vector. It refers to vectors by name, and asks a store for linear
combinations and dot products of them, so only scalars travel to the solver. The shards' side of that
store is in `paramserver.shard.vectors`. Stochastic optimizers, such as SGD and Adam, are in
`paramserver_kernels`.

- `interface` defines the vector store and the objective. Start reading there, and then at `solver`.
- `solver` has the main loop, `line_search` chooses step sizes, and `stopping` decides when to stop.
- `method` defines how a search direction is chosen. Its implementations are `lbfgs`,
  `conjugate_gradient` and `line_gradient_descent`.
- `distributed` connects a solver to a training run. It is the only part that knows the cluster.
"""
