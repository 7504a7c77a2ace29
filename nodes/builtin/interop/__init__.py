"""Connects built-in models with other frameworks.

Training a PyTorch or JAX script is a different feature, which is in `nodes.frameworks`. Start reading
at `library`.

    library  `paramserver.import_keras` and `paramserver.export_onnx`
    sklearn  the estimators for scikit-learn
    keras/   imports a Keras model
    onnx/    exports a trained model to ONNX
    spark/   the estimators and the model for ``pyspark.ml``
"""
