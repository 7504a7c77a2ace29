"""The import of Keras models, without Keras.

`keras2/` has the models of `tests.harness.keras_import.models` as Keras 2.15 saved them, and what
it computes for them and for the models in $PARAMSERVER_DATA/keras.
"""

import json
import re
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from nodes.builtin.data import load_dataset
from nodes.builtin.interop.keras.container import KerasFile, read
from nodes.builtin.interop.keras.importer import from_keras
from nodes.builtin.models.file import read_pretrained
from nodes.builtin.recipe.loading import load_recipe
from nodes.errors import DataError, ModelError
from paramserver.errors import ConfigurationError, UserError
from tests.harness.keras_import import corpus, reference

h5py = pytest.importorskip("h5py")

SAVED = Path(__file__).parent / "keras2"
FILES = [path.name for path in reference.model_files(SAVED)]
RNG = np.random.default_rng(0)


def layer(kind: str, name: str = "", **options: Any) -> dict[str, Any]:
    return {"class_name": kind, "config": {"name": name or kind.lower(), **options}}


def sequential(
    shape: list[int | None], *layers: Any, training: Any = None, **weights: list[Any]
) -> KerasFile:
    first = layer("InputLayer", batch_input_shape=[None, *shape])
    model = {"class_name": "Sequential", "config": [first, *layers]}
    named: Any = [
        ((name, "w"), np.asarray(one, np.float32)) for name in weights for one in weights[name]
    ]
    return KerasFile("2.2.4", False, False, model, training, named)


def write_h5(path: Path, file: KerasFile) -> Path:
    with h5py.File(path, "w") as out:
        out.attrs.update(keras_version=file.version, backend="tensorflow")
        out.attrs["model_config"] = json.dumps(file.model)
        root = out.create_group("model_weights")
        root.attrs["layer_names"] = names = list(dict.fromkeys(key[0] for key, _ in file.weights))
        for name in names:
            own = {f"w{i}": one for i, (key, one) in enumerate(file.weights) if key[0] == name}
            root.create_group(name).update(own)
            root[name].attrs["weight_names"] = list(own)
    return path


def classifier(**options: Any) -> KerasFile:
    dense = layer("Dense", units=3, activation="softmax", **options)
    weights = [RNG.normal(size=(60, 3)), RNG.normal(size=3)]
    return sequential([4, 5, 3], layer("Flatten"), dense, dense=weights)


@pytest.mark.parametrize("name", FILES)
def test_keras_2_models_match_also_in_onnx(name: str, tmp_path: Path) -> None:
    trained = corpus.convert(read(SAVED / name))
    with np.load(SAVED / "outputs.npz") as outputs:
        assert corpus.error(trained, outputs[name]) < 1e-5
    paramserver.export_onnx(trained, tmp_path / "model.onnx")
    x = corpus.example_for(trained).reshape(-1, *trained.schema.shape)
    feed = {}
    start = 0
    for key, shape in (trained.model.config.inputs or {"input": x.shape[1:]}).items():
        stop = start + int(np.prod(shape))
        feed[key] = x.reshape(len(x), -1)[:, start:stop].reshape(-1, *shape)
        start = stop
    onnxruntime = pytest.importorskip("onnxruntime")
    exported = onnxruntime.InferenceSession(tmp_path / "model.onnx").run(None, feed)[0]
    np.testing.assert_allclose(exported, trained.predict(x), atol=1e-4)


def test_models_by_other_people_match(data_dir: Path) -> None:
    paths = [p for p in reference.model_files(data_dir / "keras") if "inputs_and" not in p.name]
    with np.load(SAVED / "outputs.npz") as outputs:
        verdicts = {p.name: corpus.judge(p, read(p), outputs.get(p.name))[0] for p in paths}
    assert len(verdicts) == 10
    assert verdicts.pop("simple_lstm_tf_keras_1_model.h5") == "unverified"  # Keras 2 cannot load it
    assert set(verdicts.values()) == {"verified"}


def test_everything_unsupported_is_listed_at_once() -> None:
    custom = layer("Dense", "mine", units=1) | {"module": "my_package"}
    layers = layer("Lambda"), layer("GRU", stateful=True, novel=1), layer("Conv3D"), custom
    notebooks = layer("ReLU") | {"module": None}
    with pytest.raises(ModelError) as caught:
        from_keras(sequential([3], *layers, notebooks))
    assert str(caught.value) == (
        "not supported: Lambda, whose code is never run (in lambda); GRU with stateful=true (in gru);"
        " GRU with novel=1 (in gru); Conv3D (in conv3d); my_package.Dense (in mine);"
        " __main__.ReLU (in relu)"
    )


def test_nested_bidirectional_layers_are_refused_at_once() -> None:
    nested = layer("GRU")
    for _ in range(60):
        nested = layer("Bidirectional", layer=nested)
    with pytest.raises(ModelError, match="not supported around a Bidirectional"):
        from_keras(sequential([3, 2], nested))


@pytest.mark.parametrize(
    ("outputs", "key"),
    [([["a", 0, 0], ["b", 0, 0]], "b"), ({"second": ["b", 0, 0], "first": ["a", 0, 0]}, "second")],
)
def test_a_loss_weight_applies_only_to_the_output_that_it_names(outputs: Any, key: str) -> None:
    layers = [layer("InputLayer", "x", batch_input_shape=[None, 2])]
    layers += [layer("ReLU", name) | {"inbound_nodes": [[["x", 0, 0]]]} for name in "ab"]
    model = layer("Model", layers=layers, input_layers=[["x", 0, 0]], output_layers=outputs)
    training = {"loss": "mse", "loss_weights": {key: 0.25}}
    imported = from_keras(KerasFile("2.2.4", False, False, model, training, []))
    assert [head.weight for head in imported.model.heads] == [1, 0.25]


@pytest.mark.parametrize(
    ("user", "item", "as_dict"),
    [
        ("user", "item", False),
        ("user", "item", True),
        ("input_1", "input_2", True),
        ("item", "user", True),
    ],
)
def test_inputs_get_the_columns_that_keras_would_give_them(
    tmp_path: Path, user: str, item: str, as_dict: bool
) -> None:
    """The keys of a dictionary name the inputs; ``user`` and ``item`` name only their layers."""
    refs = {"user": [user, 0, 0], "item": [item, 0, 0]}
    layers = [layer("InputLayer", name, batch_input_shape=[None, 1]) for name in (user, item)]
    layers.append(layer("Subtract") | {"inbound_nodes": [list(refs.values())]})
    inputs = refs if as_dict else list(refs.values())
    model = layer("Model", layers=layers, input_layers=inputs, output_layers=[["subtract", 0, 0]])
    trained = corpus.convert(KerasFile("2.2.4", False, False, model, None, []))
    for text in ("user,item\n7,2\n", "item,user\n2,7\n"):
        (path := tmp_path / "towers.csv").write_text(text)
        assert trained.predict(path).tolist() == [[5]]


@pytest.mark.parametrize("shape", [[2], [1, 2], [2, 2]])
@pytest.mark.parametrize(("normalize", "expected"), [(False, 63), (True, 63 / 65)])
def test_dot(shape: list[int], normalize: bool, expected: float) -> None:
    refs = [[name, 0, 0] for name in "ab"]
    layers = [layer("InputLayer", name, batch_input_shape=[None, *shape]) for name in "ab"]
    layers.append(layer("Dot", axes=-1, normalize=normalize) | {"inbound_nodes": [refs]})
    model = layer("Model", layers=layers, input_layers=refs, output_layers=[["dot", 0, 0]])
    file = KerasFile("2.2.4", False, False, model, None, [])
    if shape == [2, 2]:
        with pytest.raises(ModelError, match="two vectors"):
            from_keras(file)
    else:
        assert corpus.convert(file).predict(np.array([[3, 4, 5, 12]])) == pytest.approx(expected)


X = {"class_name": "__keras_tensor__", "config": {"keras_history": ["x", 0, 0]}}
EXAMPLE = np.arange(12.0).reshape(1, 2, 2, 3)


def operation(kind: str, *operands: Any, **options: Any) -> KerasFile:
    """Return a Keras 3 model that applies one operation to operands, among which `X` is its input."""
    args = [
        {"class_name": "__numpy__", "config": {"value": one.tolist(), "dtype": "float32"}}
        if isinstance(one, np.ndarray)
        else one
        for one in operands
    ]
    layers = [layer("InputLayer", "x", batch_shape=[None, *EXAMPLE.shape[1:]])]
    layers.append(layer(kind, "y", **options) | {"name": "y", "inbound_nodes": [{"args": args}]})
    model = layer("Functional", layers=layers, input_layers=["x", 0, 0], output_layers=["y", 0, 0])
    return KerasFile("3.0.0", False, False, model, None, [])


@pytest.mark.parametrize("shape", [(), (3,), (1, 1, 1, 3), (2, 1, 1), (2, 1, 3), (2, 2, 3)])
@pytest.mark.parametrize(
    ("kind", "function", "is_first"),
    [
        ("Add", np.add, False),
        ("Add", np.add, True),
        ("Subtract", np.subtract, False),
        ("Subtract", np.subtract, True),
        ("Multiply", np.multiply, False),
        ("Multiply", np.multiply, True),
        ("TrueDivide", np.divide, False),
    ],
)
def test_arithmetic_with_a_constant(
    kind: str, function: Any, is_first: bool, shape: tuple[int, ...]
) -> None:
    constant = np.arange(2.0, 2 + np.prod(shape)).reshape(shape)
    step = -1 if is_first else 1
    trained = corpus.convert(operation(kind, *[X, constant if shape else 2][::step]))
    expected = function(*[EXAMPLE, constant][::step])
    np.testing.assert_allclose(trained.predict(EXAMPLE), expected.reshape(1, -1), atol=1e-5)


@pytest.mark.parametrize(
    ("kind", "operands", "message"),
    [
        ("TrueDivide", [2, X], "not supported: Divide by a tensor (in y)"),
        ("TrueDivide", [X, X], "not supported: Divide by a tensor (in y)"),
        (
            "TrueDivide",
            [X, np.arange(3.0)],
            "layer y (Divide): an infinite constant, or a division",
        ),
        ("Maximum", [X, np.ones(3)], "not supported: Maximum of a constant (in y)"),
        ("Dot", [X, X], "not supported: the operation Dot (in y)"),
        ("NotEqual", [X, 0], "layer functional (Functional): its output y is not the output of a"),
        ("Einsum", ["bhwc->bc", X], "not supported: Einsum (in y)"),
        ("GetItem", [X, [{"class_name": "__ellipsis__"}, 2]], "not supported: GetItem (in y)"),
        ("Add", [X, np.ones((4, 1, 1, 3))], "layer y (Add): a constant of shape [4, 1, 1, 3]"),
        (
            "Add",
            [X, np.ones((1, 1, 1, 1, 3))],
            "layer y (Add): a constant of shape [1, 1, 1, 1, 3]",
        ),
    ],
)
def test_other_operations_are_refused_by_name(kind: str, operands: list[Any], message: str) -> None:
    with pytest.raises(ModelError, match=f"^{re.escape(message)}"):
        from_keras(operation(kind, *operands))


def after(kind: str, file: KerasFile, **options: Any) -> KerasFile:
    """Insert a layer between the input of an `operation` and the operation."""
    layers = file.model["config"]["layers"]
    layers[0]["config"]["name"] = "first"
    file.model["config"]["input_layers"] = ["first", 0, 0]
    inserted = layer(kind, "x", trainable=True, **options)
    layers.insert(1, inserted | {"inbound_nodes": [{"args": [["first", 0, 0]]}]})
    return file


@pytest.mark.parametrize(
    ("kind", "operands", "options"),
    [("Negative", [X], {}), ("Add", [X, 1], {}), ("Concatenate", [[X, X]], {"axis": -1})],
)
def test_an_operation_on_a_masked_tensor_is_refused(
    kind: str, operands: list[Any], options: dict[str, Any]
) -> None:
    file = after("Masking", operation(kind, *operands, **options), mask_value=0.0)
    file.model["config"]["layers"][0]["config"]["batch_shape"] = [None, 4, 3]
    with pytest.raises(ModelError, match=f"^layer y .{kind}.: a masked input is not supported"):
        from_keras(file)


def test_a_layer_that_would_round_its_constant_is_refused() -> None:
    with pytest.raises(ModelError, match="Multiply with dtype="):
        from_keras(operation("Multiply", X, 0.5, trainable=True, dtype="int32"))


def test_the_constant_of_a_merging_layer_has_a_batch_axis() -> None:
    from_keras(operation("Multiply", X, np.ones((1, 3)), trainable=True))
    with pytest.raises(ModelError, match=r"shape \[3\] .* the first axis for the batch"):
        from_keras(operation("Multiply", X, np.ones(3), trainable=True))


@pytest.mark.parametrize(
    ("dtype", "kind", "operand", "wraps"),
    [
        ("uint8", "Subtract", 128, True),
        ("int8", "Add", X, True),
        ("uint8", "Subtract", 128.0, False),
        ("uint8", "TrueDivide", 255, False),
        ("int32", "Subtract", 128, False),
    ],
)
def test_integer_arithmetic_that_can_wrap_around_is_refused(
    dtype: str, kind: str, operand: Any, wraps: bool
) -> None:
    for file in (operation(kind, X, operand), after("Flatten", operation(kind, X, operand))):
        file.model["config"]["layers"][0]["config"]["dtype"] = dtype
        if wraps:
            with pytest.raises(ModelError, match="^layer y .* can wrap around"):
                from_keras(file)
        else:
            from_keras(file)


def test_a_list_as_the_first_operand_in_keras_2_is_one_constant() -> None:
    file = operation("TFOpLambda", function="math.subtract")._replace(version="2.15.0")
    node = [["_CONSTANT_VALUE", -1, number, {"y": ["x", 0, 0]}] for number in (1.0, 2.0, 4.0)]
    file.model["config"]["layers"][1]["inbound_nodes"] = [node]
    expected = np.subtract([1, 2, 4], EXAMPLE).reshape(1, -1)
    np.testing.assert_allclose(corpus.convert(file).predict(EXAMPLE), expected, atol=1e-5)


@pytest.mark.parametrize(
    ("noise_shape", "shared_axes", "is_noted"),
    [
        ([None, 1, 1, 1], (0, 1, 2), False),
        ([None, None, 1, 3], (1,), False),
        ([None, 2, 2, 3], None, False),
        ([1, 2, 2, 1], (2,), True),
        ([3], (0, 1), True),
    ],
)
def test_a_noise_shape_shares_the_dropout_mask(
    noise_shape: list[int | None], shared_axes: Any, is_noted: bool
) -> None:
    imported = from_keras(operation("Dropout", X, rate=0.5, noise_shape=noise_shape))
    assert imported.model.config.layers[0].shared_axes == shared_axes
    assert any("dropout mask" in note for note in imported.notes) == is_noted


def test_a_shared_layer_is_refused() -> None:
    file = read(SAVED / "nested.h5")
    dense = file.model["config"]["layers"][-1]
    dense["inbound_nodes"] *= 2
    with pytest.raises(ModelError, match="not supported: a shared Dense"):
        from_keras(file)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda weights: weights[:1], r"shapes \[\[60, 3\]\], expected \[\[60, 3\], \[3\]\]"),
        (lambda weights: [*weights, (("flatten", "w"), weights[1][1])], "unexpected weight"),
        (lambda weights: [*weights, (("other", "w"), weights[1][1])], "belongs to no layer"),
    ],
)
def test_every_weight_is_needed_and_used(change: Callable[[Any], Any], message: str) -> None:
    file = classifier()
    with pytest.raises(ModelError, match=message):
        from_keras(file._replace(weights=change(file.weights)))


def test_a_masked_average_is_refused() -> None:
    layers = layer("Masking", mask_value=0.0), layer("GlobalAveragePooling1D")
    with pytest.raises(ModelError, match="a masked input is not supported"):
        from_keras(sequential([4, 2], *layers))


def test_a_mask_that_depends_on_the_release_of_keras_3_is_refused() -> None:
    with pytest.raises(ModelError, match="mask .* recurrent"):
        from_keras(read(SAVED / "masked_ids.keras")._replace(version="3.16.0"))


def test_theano_flips_kernels() -> None:
    conv = layer("Conv1D", filters=1, kernel_size=[2], padding="valid", use_bias=False)
    file = sequential([2, 1], conv, conv1d=[[[[1]], [[10]]]])
    assert corpus.convert(file).predict([[1, 2]]) == 21
    assert corpus.convert(file._replace(theano=True)).predict([[1, 2]]) == 12


def test_keras_1_orders_the_gates_of_an_lstm_differently() -> None:
    gates = {gate: [RNG.normal(size=shape) for shape in ((2, 3), (3, 3), 3)] for gate in "icfo"}
    keys = {"activation": "tanh", "return_sequences": False}
    old = layer("LSTM", output_dim=3, inner_activation="hard_sigmoid", consume_less="cpu", **keys)
    new = layer("LSTM", units=3, recurrent_activation="hard_sigmoid", **keys)
    joined = [np.concatenate([gates[gate][part] for gate in "ifco"], -1) for part in range(3)]
    first = sequential([4, 2], old, lstm=[one for gate in "icfo" for one in gates[gate]])
    expected = from_keras(sequential([4, 2], new, lstm=joined)).weights
    np.testing.assert_array_equal(from_keras(first._replace(version="1.2.2")).weights, expected)


def test_images_are_transposed_only_before_and_after_the_convolutions() -> None:
    conv = {"filters": 2, "kernel_size": [1, 1], "padding": "valid", "use_bias": False}
    layers = layer("Conv2D", "a", **conv), layer("ELU", alpha=1.0), layer("Conv2D", "b", **conv)
    kernel = [np.ones((1, 1, 2, 2))]
    config = from_keras(sequential([3, 3, 2], *layers, a=kernel, b=kernel)).model.config
    assert [one.type for one in config.layers].count("transpose") == 2


def test_an_open_size_must_be_given_and_a_model_needs_no_weights(tmp_path: Path) -> None:
    file = sequential([None, 2], layer("GlobalMaxPooling1D"))
    with pytest.raises(ModelError, match=re.escape("pass --input-shape ?,2")):
        from_keras(file)
    with pytest.raises(ModelError, match=re.escape("--input-shape 2,3 does not match ?,2")):
        from_keras(file, [(2, 3)])
    path = write_h5(tmp_path / "model.h5", file)
    trained = paramserver.import_keras(path, tmp_path, input_shapes=[(2, 2)])
    assert trained.predict([[[1, 4], [3, 2]]]).tolist() == [[3, 4]]
    with pytest.raises(UserError, match="already exists"):
        paramserver.import_keras(path, tmp_path)


def test_the_optimizer_is_carried_over_and_the_rest_is_reported() -> None:
    optimizer = layer("Adam", lr=float(np.float32(0.003)), beta_1=0.8, epsilon=1e-7, amsgrad=True)
    training = {"loss": "categorical_crossentropy", "optimizer_config": optimizer}
    imported = from_keras(classifier(kernel_regularizer={"l2": 0.1})._replace(training=training))
    assert imported.recipe["train"] == {
        "batch_size": 32, "optimizer": "adam", "learning_rate": 0.003, "beta1": 0.8, "epsilon": 1e-7
    }  # fmt: skip
    assert imported.notes == [
        "affects only training, and is not carried over: kernel_regularizer (in dense)",
        "these options of Adam are not carried over: amsgrad",
    ]


def import_regression(directory: Path) -> Any:
    """Import a model that adds its three features."""
    file = sequential([3], layer("Dense", units=1), dense=[np.ones((3, 1)), [0]])
    return paramserver.import_keras(write_h5(directory / "model.h5", file), directory)


def test_prediction_names_the_columns_of_the_table(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trained = import_regression(tmp_path)
    table = tmp_path / "rows.csv"
    table.write_text("id,a,b,c\n1,2,3,4\n")
    trained.predict(table)
    assert "taking 'id', 'a', 'b' as its features and 'c' as the label" in capsys.readouterr().err
    table.write_text("a,b,c\n1,,3\n")
    with pytest.raises(DataError, match="column 'b' is missing"):
        trained.predict(table)


def test_categories_are_not_encoded_for_an_imported_model(tmp_path: Path) -> None:
    import_regression(tmp_path)
    table = tmp_path / "rows.csv"

    def load(text: str, *steps: object) -> Any:
        table.write_text(text)
        flags = {"data.path": str(table), "data.pipeline": list(steps)}
        return load_dataset(load_recipe(tmp_path / "recipe.toml", flags=flags).config.data)

    with pytest.raises(DataError, match="column 'color' has the type category"):  # as wide, one-hot
        load("a,color,y\n" + "1.5,red,1\n2.5,blue,2\n" * 10)
    ids = "a,b,item_id,y\n" + "".join(f"1.5,2,{row % 100},{row}\n" for row in range(1000))
    assert load(ids, {"type": "cast", "to": "number", "columns": ["item_id"]}).schema.shape == (3,)


def test_typical_mistakes_get_advice(tmp_path: Path) -> None:
    path = write_h5(tmp_path / "model.h5", classifier())
    with pytest.raises(ModelError, match="with `paramserver import`"):
        paramserver.load(path)
    with pytest.raises(ConfigurationError, match="with `paramserver import`"):
        load_recipe(path)
    with pytest.raises(UserError, match="class_names: expected a list"):
        paramserver.import_keras(path, tmp_path, class_names="abc")
    flat: Any = (4, 5, 3)
    with pytest.raises(UserError, match="one shape per input"):
        paramserver.import_keras(path, tmp_path, input_shapes=flat)


def test_training_data_reaches_the_model_unchanged(tmp_path: Path) -> None:
    path = write_h5(tmp_path / "model.h5", classifier())
    names = ("owl", "cat", "dog")
    trained = paramserver.import_keras(path, tmp_path / "out", class_names=names)
    assert trained.class_names == names
    x = np.random.default_rng(0).integers(0, 256, (6, 4, 5, 3)).astype(np.uint8)
    y = ["cat", "owl"] * 3
    np.savez(tmp_path / "last.npz", x=x, y=y)
    np.savez(tmp_path / "first.npz", x=np.moveaxis(x, 3, 1), y=y)
    rows = [",".join(map(str, [*row.ravel(), label])) for row, label in zip(x, y, strict=True)]
    (tmp_path / "rows.csv").write_text("\n".join(rows))

    def load(source: Path, **flags: object) -> Any:
        flags = {key.replace("_", "."): value for key, value in flags.items()}
        config = load_recipe(source, flags={"data.test": 0.0, **flags}).config
        return load_dataset(config.data, read_pretrained(config.model.weights))

    recipe = tmp_path / "out/recipe.toml"
    datasets = [load(recipe, data_path=str(tmp_path / name)) for name in ("last.npz", "rows.csv")]
    datasets.append(load(tmp_path / "last.npz", model_weights=str(trained.path)))
    for dataset in datasets:
        features, labels = dataset.buffers(6)
        dataset.batch(np.arange(6), features, labels)
        assert sorted(features.tolist()) == sorted(x.reshape(6, -1).tolist())
    assert [dataset.class_names for dataset in datasets] == [names] * 3
    with pytest.raises(DataError, match=re.escape("[3, 4, 5], but the model expects [4, 5, 3]")):
        load(recipe, data_path=str(tmp_path / "first.npz"))
    with pytest.raises(DataError, match=re.escape("[3, 4, 5], but the model expects [4, 5, 3]")):
        trained.predict(tmp_path / "first.npz")
    with pytest.raises(ConfigurationError, match="expects arrays of shape"):
        load(recipe, data_path=str(tmp_path), data_source="images")


@pytest.mark.parametrize("kind", ["external", "soft", "raw", "virtual", "plugin", "huge", "cycle"])
def test_unsafe_hdf5_is_refused(kind: str, tmp_path: Path) -> None:
    other = str(write_h5(tmp_path / "other.h5", classifier()))
    with h5py.File(write_h5(tmp_path / "model.h5", classifier()), "r+") as file:
        group = file["model_weights/dense"]
        target = "/model_weights/dense/w1"
        del group["w1"]
        if kind in ("external", "soft"):
            group["w1"] = (
                h5py.SoftLink("w0") if kind == "soft" else h5py.ExternalLink(other, target)
            )
        elif kind == "virtual":
            layout = h5py.VirtualLayout((3,), "f4")
            layout[:] = h5py.VirtualSource(other, target, (3,))
            group.create_virtual_dataset("w1", layout)
        elif kind == "cycle":
            group["w1"] = group
        else:
            options: dict[str, Any] = {
                "raw": {"shape": (3,), "external": [(other, 0, 12)]},
                "plugin": {"shape": (3,), "compression": 32001, "allow_unknown_filter": True},
                "huge": {"shape": (1 << 36,), "chunks": (1024,)},
            }
            group.create_dataset("w1", dtype="f4", **options[kind])
    message = {"huge": "above the limit", "cycle": "contain themselves"}.get(kind, "for security")
    with pytest.raises(ModelError, match=message):
        read(tmp_path / "model.h5")


def test_a_zip_bomb_is_refused(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "model.keras", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("config.json", "{}")
        archive.writestr("metadata.json", "{}")
        archive.writestr("model.weights.h5", bytes(20 << 20))
    with pytest.raises(ModelError, match="would expand to 20,971,520 bytes"):
        read(tmp_path / "model.keras")


def corrupt(content: bytes, rng: np.random.Generator) -> bytes:
    """Truncate a file, or overwrite some of its bytes that are not zero, as most are."""
    data = np.frombuffer(content, np.uint8).copy()
    if rng.random() < 0.1:
        return content[: rng.integers(len(content))]
    places = rng.choice(np.flatnonzero(data), rng.choice([1, 2, 8]))
    data[places] = rng.integers(0, 256, len(places))
    return data.tobytes()


@pytest.mark.parametrize("count", [4, pytest.param(500, marks=pytest.mark.long)])
def test_corrupt_files_give_one_line_or_a_model(count: int, tmp_path: Path) -> None:
    for index in range(count):
        rng = np.random.default_rng(index)
        source = SAVED / FILES[index % len(FILES)]
        path = tmp_path / f"{index}{source.suffix}"
        content = corrupt(source.read_bytes(), rng)
        if source.suffix == ".keras" and rng.random() < 0.7:  # with valid checksums
            with zipfile.ZipFile(source) as old, zipfile.ZipFile(path, "w") as new:
                for name in old.namelist():
                    part = old.read(name)
                    new.writestr(name, corrupt(part, rng) if name.endswith(".h5") else part)
        else:
            path.write_bytes(content)
        message = ""
        try:
            paramserver.import_keras(path, tmp_path / str(index))
        except ModelError as error:
            message = str(error)
        assert "\n" not in message


@pytest.mark.parametrize("count", [30, pytest.param(1000, marks=pytest.mark.long)])
def test_corrupt_configurations_give_an_error_or_a_model(count: int) -> None:
    files = [read(SAVED / name) for name in FILES]
    values = ["null", "0", "-1", "7", "1e400", "99999999999", '"x"', "[]", "[2, 2]", "{}", "true"]
    for index in range(count):
        rng = np.random.default_rng(index)
        file = files[index % len(files)]
        text = json.dumps(file.model)
        scalars = list(re.finditer(r'("[^"]*"|[\w.-]+)(?=[,\]}])', text))
        start, stop = scalars[rng.integers(len(scalars))].span()
        model = json.loads(text[:start] + rng.choice(values) + text[stop:])
        try:
            from_keras(file._replace(model=model))
        except ModelError:
            continue
