"""Export of a trained model, with its preprocessing, to ONNX. Importing it needs `onnx`."""
