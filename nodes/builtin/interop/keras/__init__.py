"""Imports Keras models from `.h5` and `.keras` files, without Keras and without running their code.

Start reading at `importer`, which calls the other modules in turn.

    container  reads the file in a child process
    config     parses the configuration of any Keras version into a tree of layers
    support    lists the supported layers and options, and refuses all others
    graph      walks the model, and calls a converter for each layer
    layers     the converters of the layers that are neither spatial nor recurrent
    spatial    the converters of convolution, pooling, padding, cropping and upsampling
    recurrent  the converters of recurrent layers
    network    collects the converted layers, and tracks the order of each tensor's axes
    training   translates the losses and the optimizer
"""
