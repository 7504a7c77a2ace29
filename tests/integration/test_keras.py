"""Models that Keras 3 builds and saves are imported, and predict and train as they do in Keras."""

import importlib
import warnings
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from nodes.builtin.interop.keras.container import read
from tests.harness.keras_import import corpus, models, reference

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(600)]  # Keras warns a lot


@pytest.fixture(scope="module")
def keras() -> Any:
    for package in ("keras", "torch"):
        if find_spec(package) is None:
            pytest.skip(f"{package} is not installed")
    with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings(action="ignore"):
        patch.setenv("KERAS_BACKEND", "torch")  # unlike JAX, it compiles nothing
        patch.setenv("KERAS_TORCH_DEVICE", "cpu")
        return importlib.import_module("keras")


def no_grad() -> Any:
    return importlib.import_module("torch").no_grad()


@pytest.mark.parametrize("build", models.MODELS)
def test_layers_match_in_both_formats(
    keras: Any, build: Callable[[Any], Any], tmp_path: Path
) -> None:
    model = models.randomize(build(keras), np.random.default_rng(0))
    with no_grad():
        expected = reference.run(model)
    for name in ("model.keras", "model.h5"):
        model.save(tmp_path / name)
        assert corpus.error(corpus.convert(read(tmp_path / name)), expected) < 1e-4


@pytest.mark.parametrize(
    "name",
    [
        "MobileNetV2",
        *(
            pytest.param(name, marks=pytest.mark.long)
            for name in ("ResNet50", "EfficientNetB0", "EfficientNetV2B0", "MobileNetV3Small")
        ),
    ],
)
def test_applications_match_in_logits_and_activations(
    keras: Any, name: str, tmp_path: Path
) -> None:
    keras.utils.set_random_seed(0)
    rng = np.random.default_rng(0)
    network = getattr(keras.applications, name)(
        weights=None, input_shape=(64, 64, 3), classes=10, classifier_activation=None
    )
    for layer in network.layers:
        if isinstance(layer, keras.layers.BatchNormalization):
            layer.momentum = 0.0
            layer.gamma.assign(rng.uniform(0.3, 0.6, layer.gamma.shape))
            layer.beta.assign(rng.uniform(0.0, 0.5, layer.beta.shape))
    x = rng.normal(size=(8, 64, 64, 3)).astype(np.float32)
    sums = [layer.output for layer in network.layers if isinstance(layer, keras.layers.Add)]
    model = keras.Model(network.input, [*sums[::3], network.output])
    with no_grad():
        model(x, training=True)  # otherwise the signal vanishes, and any weights would match
        expected = [reference.flat(one) for one in model(x[:2], training=False)]
    assert np.abs(expected[-1][0] - expected[-1][1]).max() > 1e-2
    model.save(tmp_path / "model.keras")

    def errors(trained: Any) -> list[float]:
        ends = np.cumsum([one.shape[1] for one in expected])
        pairs = zip(np.split(trained.predict(x[:2]), ends[:-1], axis=1), expected, strict=True)
        return [np.abs(ours - theirs).max() / np.abs(theirs).max() for ours, theirs in pairs]

    assert max(errors(paramserver.import_keras(tmp_path / "model.keras", tmp_path / "out"))) < 1e-4
    file = read(tmp_path / "model.keras")
    kernel = next(values for key, values in file.weights if "conv2d_5" in key and values.ndim == 4)
    kernel.flat[0] += 0.5
    assert errors(corpus.convert(file))[-1] > 1e-4


def image_classifier(keras: Any, rng: np.random.Generator) -> tuple[Any, Any, Any]:
    nn = keras.layers
    layers = [nn.Rescaling(1 / 255), nn.Conv2D(4, 3, 2, "same", activation="tanh")]
    layers += [nn.BatchNormalization(trainable=False), nn.SeparableConv2D(3, 2), nn.Flatten()]
    model = keras.Sequential([keras.Input((8, 6, 3)), *layers, nn.Dense(3, "softmax")])
    model.compile(keras.optimizers.SGD(0.1, momentum=0.5), "sparse_categorical_crossentropy")
    return model, rng.integers(0, 256, (16, 8, 6, 3)).astype(np.uint8), np.arange(16) % 3


def text_classifier(keras: Any, rng: np.random.Generator) -> tuple[Any, Any, Any]:
    nn = keras.layers
    layers = [
        nn.Embedding(5, 3, mask_zero=True),
        nn.Bidirectional(nn.GRU(3)),
        nn.Dense(1, "sigmoid"),
    ]
    model = keras.Sequential([keras.Input((6,)), *layers])
    model.compile(keras.optimizers.SGD(0.5), "binary_crossentropy")
    return model, rng.integers(0, 5, (16, 6)), np.arange(16) % 2


def forecaster(keras: Any, rng: np.random.Generator) -> tuple[Any, Any, Any]:
    nn = keras.layers
    layers = [
        nn.LSTM(3, return_sequences=True),
        nn.Conv1D(2, 2, padding="causal", activation="tanh"),
    ]
    model = keras.Sequential([keras.Input((5, 2)), *layers])
    model.compile(keras.optimizers.SGD(0.2), "mse")
    return model, rng.normal(1, 2, (16, 5, 2)), rng.normal(0.5, 0.3, (16, 5, 2))


@pytest.mark.usefixtures("no_orphans")
@pytest.mark.parametrize(
    "build",
    [
        image_classifier,
        # test_layers_match_in_both_formats imports the layers of these.
        pytest.param(text_classifier, marks=pytest.mark.long),
        pytest.param(forecaster, marks=pytest.mark.long),
    ],
)
def test_five_sgd_steps_on_two_peers_match(keras: Any, build: Any, tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    model, x, y = build(keras, rng)
    models.randomize(model, rng).save(tmp_path / "before.keras")
    before = paramserver.import_keras(tmp_path / "before.keras", tmp_path / "imported")
    for _ in range(5):
        model.train_on_batch(x.astype(np.float32), y.astype(np.float32))
    model.save(tmp_path / "after.keras")
    expected = corpus.convert(read(tmp_path / "after.keras")).weights
    keys: dict[str, Any] = {
        "data__test": 0.0,
        "device": "numpy",
        "peers": 2,
        "epochs": 5,
        "batch_size": len(x),
    }
    recipe = tmp_path / "imported/recipe.toml"
    run = tmp_path / "run"
    paramserver.train(recipe, data=(x, y), output=run, progress=False, **keys)
    assert np.abs(expected - before.weights).max() > 1e-2
    np.testing.assert_allclose(paramserver.load(run).weights, expected, atol=1e-4)
