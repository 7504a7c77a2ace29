"""Train the network of Deeplearning4j's scaleout page on MNIST: a continuous deep belief network.

    python examples/deep_belief_network.py

The comments name that page's settings. The page fine-tunes for 1,000 epochs, but a few suffice.
"""

import paramserver

LAYER_SIZES = (1000, 500, 250)  # setLayerSizes; nIn and nOut follow from the data

hidden = [{"units": units, "activation": "hardtanh"} for units in LAYER_SIZES]  # setFunction
recipe = {
    "data": {"source": "mnist"},
    "model": {"layers": [*hidden, {}]},
    "pretrain": {
        "method": "rbm",  # setMultiLayerClazz(CDBN.class)
        # Continuous units suit the pixels, which are in [0, 1], but not HardTanh's outputs in [-1, 1].
        "visible": ["continuous", "gaussian", "gaussian"],
        "learning_rate": 0.01,  # setPretrainLearningRate
        "epochs": 1,
    },
    "train": {
        "optimizer": "momentum",
        "momentum": 0.9,  # setMomentum
        "learning_rate": 0.01,  # setFinetuneLearningRate
        "epochs": 3,  # setFinetuneEpochs
        "batch_size": 100,
    },
}

runner = paramserver.Runner(recipe)  # ActorNetworkRunner("master", iter)
try:
    runner.setup()
    print("accuracy", runner.train().accuracy)
finally:
    runner.shutdown()
