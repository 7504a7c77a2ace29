"""Small models that cover the supported layers and options, for Keras 2 and 3."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np


def convolutions(keras: Any) -> Any:
    nn = keras.layers
    image = keras.Input((9, 8, 3))
    x = nn.Rescaling([0.5, 2.0, 1.0], offset=0.25)(image)
    x = nn.Normalization(mean=[0.1, 0.2, 0.3], variance=[1.0, 2.0, 0.5])(x)
    x = nn.Conv2D(4, (2, 3), strides=2, padding="same", activation="hard_sigmoid")(x)
    x = nn.PReLU(shared_axes=[1])(nn.BatchNormalization(scale=False)(x))
    x = nn.Conv2DTranspose(4, (3, 4), strides=2, padding="same", activation="swish")(x)
    x = nn.Conv2DTranspose(4, (2, 3), strides=(1, 2))(nn.Cropping2D(((1, 2), (0, 3)))(x))
    x = nn.DepthwiseConv2D(3, depth_multiplier=2, dilation_rate=2, padding="same")(x)
    x = nn.SeparableConv2D(4, 2, depth_multiplier=2, use_bias=False, activation="gelu")(x)
    gate = nn.Dense(4, activation="sigmoid")(nn.GlobalAveragePooling2D()(x))
    x = nn.SpatialDropout2D(0.2)(nn.Multiply()([x, gate]))
    pools = [pool(3, 2, "same")(x) for pool in (nn.AveragePooling2D, nn.MaxPooling2D)]
    x = nn.Concatenate(axis=2)([nn.Subtract()(pools), nn.Maximum()(pools), nn.Average()(pools)])
    x = nn.ZeroPadding2D(((1, 0), (0, 2)))(nn.UpSampling2D((2, 1))(nn.ReLU(1.5, 0.1)(x)))
    x = nn.LayerNormalization()(nn.Dense(3)(nn.Permute((2, 3, 1))(x)))
    return keras.Model(image, nn.LeakyReLU(0.3)(x))


def sequences(keras: Any) -> Any:
    nn = keras.layers
    return keras.Sequential(
        [
            keras.Input((9, 3)),
            nn.Conv1D(4, 3, padding="causal", dilation_rate=2, activation="elu"),
            nn.SeparableConv1D(4, 2, strides=2, padding="same"),
            nn.GRU(3, return_sequences=True, go_backwards=True),
            nn.GRU(
                3, return_sequences=True, reset_after=False, recurrent_activation="hard_sigmoid"
            ),
            nn.AveragePooling1D(2, padding="same"),
            nn.Bidirectional(nn.SimpleRNN(2, use_bias=False), merge_mode="mul"),
            nn.RepeatVector(2),
            nn.TimeDistributed(nn.Dense(3, activation="softmax")),
        ]
    )


def passes_masks(keras: Any) -> bool:
    """Return whether recurrent layers pass their mask on, which Keras 3.16 does not."""
    return bool(keras.__version__.startswith("2."))


def masked_ids(keras: Any) -> Any:
    nn = keras.layers
    ids = keras.Input((6,))
    x = nn.Dropout(0.1)(nn.Embedding(5, 3, mask_zero=True)(ids))
    both = nn.Bidirectional(nn.LSTM(2, return_sequences=True))(x)
    source = both if passes_masks(keras) else x
    back = nn.GRU(2, return_sequences=True, go_backwards=True)(nn.Dense(3)(source))
    last = nn.Bidirectional(nn.GRU(2))(back if passes_masks(keras) else x)
    return keras.Model(ids, [both, back, last])


def masked_steps(keras: Any) -> Any:
    nn = keras.layers
    steps = keras.Input((6, 2))
    x = nn.Masking(1.0)(nn.Rescaling(2.0, 1.0)(steps))
    if passes_masks(keras):
        x = nn.LSTM(2, return_sequences=True)(nn.TimeDistributed(nn.Dense(3))(x))
    return keras.Model(steps, nn.SimpleRNN(2, return_sequences=True)(nn.BatchNormalization()(x)))


def nested(keras: Any) -> Any:
    nn = keras.layers
    frame = keras.Input((4, 4, 2))
    x = nn.BatchNormalization()(nn.Conv2D(2, 3, trainable=False)(frame))
    encoder = keras.Model(frame, nn.BatchNormalization()(nn.Conv2D(2, 1)(x)))
    scaler = nn.Normalization()
    scaler.adapt(np.arange(12.0).reshape(4, 3) / 5)
    tower = keras.Sequential([keras.Input((3,)), nn.Dense(3), nn.BatchNormalization(), nn.Dense(3)])
    image = keras.Input((4, 4, 2))
    video = keras.Input((2, 3, 3, 2))
    row = keras.Input((3,))
    frames = nn.TimeDistributed(nn.Conv2D(2, 2))(video)
    flatten = nn.Flatten()
    parts = [flatten(encoder(image, training=False)), flatten(frames), tower(scaler(row))]
    return keras.Model([image, video, row], nn.Dense(1, "sigmoid")(nn.Concatenate()(parts)))


def constants(keras: Any) -> Any:
    nn = keras.layers
    image = keras.Input((5, 4, 3))
    x = keras.applications.mobilenet_v2.preprocess_input(image)
    x = nn.Conv2D(3, 2)(keras.applications.densenet.preprocess_input(255 * x))
    x = nn.Dropout(0.2, noise_shape=(None, 1, 1, 1))(x * (nn.ReLU(6.0)(x + 3.0) * (1 / 6)))
    ramp = np.arange(1, 37, dtype=np.float32).reshape(4, 3, 3) / 10
    x = (2 - x) * ramp[0, 0] / ramp[:, :1, :1] - ramp[:, :1] + ramp
    return keras.Model(image, nn.Add()([-x, x * x / 50, ramp[None, :1, :, :1]]))


MODELS: list[Callable[[Any], Any]] = [
    convolutions, sequences, masked_ids, masked_steps, nested, constants,
]  # fmt: skip


def randomize(model: Any, rng: np.random.Generator) -> Any:
    """Give every weight its own value, since zero biases and unit gains would hide a mix-up."""
    for weight in model.weights:
        if "float" in str(weight.dtype):
            low = 0.5 if "variance" in weight.name else -0.8
            weight.assign(rng.uniform(low, 0.8, tuple(weight.shape)).astype(np.float32))
    for layer in model.layers:
        if type(layer).__name__ == "Normalization" and layer.weights:
            layer.finalize_state()  # it computes with copies of its weights
    return model
