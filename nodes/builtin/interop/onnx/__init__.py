"""Exports a trained model, with its preprocessing, to ONNX. Its modules need the extra `onnx`.

Start reading at `export`, which assembles the ONNX model. This package does not import ONNX models.

    graph          builds an ONNX graph from expressions
    preprocessing  converts the preprocessing steps
    categories     looks up categories and ids
    vocabulary     recovers the strings behind a sparse model's ids
    layers         converts the layers
    sparse         converts the sparse layers
    activations    converts the activation functions
    sequences      converts embeddings, recurrent layers and attention
"""
