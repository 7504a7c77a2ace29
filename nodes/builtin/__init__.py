"""The built-in models, which a recipe describes and whose workers compute in OpenCL kernels.

The kernels themselves are in `paramserver_kernels`. PyTorch and JAX scripts are trained by
`nodes.frameworks`, and the code that both share is in `nodes.run`.

- `recipe` defines the configuration of a training run. Start reading there, and then at `driver`.
- `data` reads and preprocesses datasets.
- `models` builds a graph of layers, runs its forward and backward passes, and writes model files.
- `worker` computes gradients, local steps and evaluations on a worker's device.
- `driver` submits a recipe as a run, and implements the Python function `train`.
- `solvers` has the full-batch methods, such as L-BFGS.
- `inference` predicts with a trained model, evaluates it, and serves it over HTTP.
- `search` runs hyperparameter searches.
- `planning` implements `paramserver plan`, which chooses a recipe's settings for a cluster.
- `interop` connects the built-in models to Keras, ONNX and Spark.
"""
