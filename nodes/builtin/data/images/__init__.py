"""Turns image and video files into features, and augments images during training.

Start with `source.ImageSource`. `folders` finds the classes and splits of a directory, `file_types`
recognizes the files, and `decoding` and `video` decode one file. `format.ImageFormat` describes how a
file becomes features, and `fitting` chooses that format from the training files. `augmentation` changes
minibatches at random, and `unusable` reports bad files.

Image columns of tabular data use the same code through `pipeline.operations.images`.
"""
