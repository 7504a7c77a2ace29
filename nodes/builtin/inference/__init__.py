"""Applies trained models: predicts, generates text, and computes evaluation metrics.

Start with `trained.TrainedModel`, which `inputs` feeds with batches. `generation` samples text,
`serving` is the HTTP prediction service, and `spark_outputs` formats predictions for Spark.

`evaluation` evaluates a model on data. It accumulates a `metric_state` with `exact_sums`, and `metrics`
turns that state into numbers. `baseline` warns about a model that has learned nothing, and
`metrics_text` formats the report.

Data is read and preprocessed in `nodes.builtin.data`, and the forward passes are in
`nodes.builtin.models`.
"""
