"""Learning curves in TensorBoard and MLflow, as sinks of the event stream."""
