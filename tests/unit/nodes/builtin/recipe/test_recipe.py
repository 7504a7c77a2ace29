import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import load_dataset, permutation
from nodes.builtin.learning.learner import Learner
from nodes.builtin.models import Model
from nodes.builtin.recipe.config import MAX_BATCH_SIZE, Recipe
from nodes.builtin.recipe.loading import (
    bundled_recipe_text,
    bundled_recipes,
    load_recipe,
    recipe_file,
)
from paramserver.config.documents import to_toml
from paramserver.config.loading import list_values
from paramserver.config.spec.run import TableRunSpec
from paramserver.errors import ConfigurationError
from paramserver_kernels.factory import open_engine
from tests.harness.cluster import plan_of
from tests.harness.images import write_shapes

RECIPE_TOML = """
consistency = "ssp"
staleness = 2

[model]
layers = [{ units = 8 }, {}]

[data]
path = "rows.csv"
"""


def load(name: str | Path | dict[str, Any], **layers: Any) -> Recipe:
    return load_recipe(name, **{"environ": {}, **layers}).config


def error_lines(name: str | Path | dict[str, Any], **layers: Any) -> list[str]:
    with pytest.raises(ConfigurationError) as caught:
        load(name, **layers)
    return str(caught.value).splitlines()


@pytest.mark.parametrize("name", ["digits", "iris", "mnist"])
def test_bundled_recipes_round_trip_through_json(name: str) -> None:
    recipe = load(name)
    assert recipe.name == name
    assert Recipe.model_validate(json.loads(json.dumps(recipe.dump()))) == recipe


def test_recipe_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "my recipe.toml"
    path.write_text(RECIPE_TOML)
    recipe = load(path)
    assert (recipe.name, recipe.consistency, recipe.staleness) == ("my-recipe", "ssp", 2)
    assert recipe.data.path == tmp_path / "rows.csv"
    as_json = tmp_path / "same.json"
    as_json.write_text(json.dumps(recipe.dump()))
    assert load(as_json) == recipe


def test_an_unknown_recipe_lists_the_names() -> None:
    assert error_lines("mnits") == [
        f"unknown recipe 'mnits' (did you mean mnist?): use {', '.join(bundled_recipes())}, or "
        "the path of a .toml or .json file"
    ]
    assert error_lines("none.toml") == ["none.toml: no such file"]
    assert error_lines("some/folder") == ["some/folder: no such file"]


@pytest.mark.parametrize("content", [b"", b"PK\x03\x04\xff\xfe"])
def test_excel_workbook_is_rejected_with_hint(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "book.xlsx"
    assert error_lines(path) == [f"{path}: no such file"]
    path.write_bytes(content)
    assert error_lines(path) == [f"{path}: an Excel workbook: save it as CSV"]
    message = "data.path: book.xlsx is an Excel workbook: save it as CSV"
    assert error_lines({"data": {"path": str(path)}}) == [f"recipe: {message}"]


def test_run_directory_is_rejected_with_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pumps").mkdir()
    (tmp_path / "pumps/recipe.toml").touch()
    assert error_lines("pumps") == [
        "pumps: a run directory, not an image dataset: `paramserver train --resume pumps` "
        "resumes it, `paramserver train pumps/recipe.toml` starts over"
    ]
    write_shapes(tmp_path / "pumps", 2)
    assert load("pumps").data.kind == "images"


def test_unknown_home_directory_is_rejected(tmp_path: Path) -> None:
    reason = "cannot expand ~, the home directory is unknown: use an absolute path"
    message = f"~nobody-of-this-name/x.csv: {reason}"
    path = tmp_path / "own.toml"
    path.write_text(RECIPE_TOML.replace("rows.csv", "~nobody-of-this-name/x.csv"))
    assert error_lines(path) == [f"{path}: data.path: {message}"]
    assert error_lines("~nobody-of-this-name/x.csv") == [message]


def test_each_error_is_one_line_with_its_source(tmp_path: Path) -> None:
    path = tmp_path / "bad.toml"
    path.write_text(
        'consistency = "bps"\n[model]\nlayers = [{ units = 3 }, { units = 0 }]\n'
        '[data]\nsource = "digits"\n[train]\nbatchsize = 3\n'
    )
    assert sorted(error_lines(path, sets=["train.epochs=many"])) == [
        "--set train.epochs: must be an integer, not 'many'",
        f"{path}: consistency: must be one of bsp, ssp, asp, not 'bps' (did you mean bsp?)",
        f"{path}: model.layers.1.units: must be positive, not 0",
        f"{path}: train.batchsize: unknown key (did you mean train.batch_size?)",
    ]


@pytest.mark.parametrize(
    ("key", "end"),
    [
        ('model.layers=[{type="dens"}]', "not 'dens' (did you mean dense?)"),
        ('model.layers=[{type="LSTM", units=3}, {}]', "not 'LSTM' (did you mean lstm?)"),
        ("train.optimizer=adma", "not 'adma' (did you mean adam?)"),
        ("train.optimizer=7", "not '7'"),
    ],
)
def test_misspelled_layer_or_optimizer_gets_a_suggestion(key: str, end: str) -> None:
    (line,) = error_lines("digits", sets=[key])
    assert ": must be one of " in line
    assert line.endswith(end)


@pytest.mark.parametrize("path", ["a\\u0000.csv", "\\ud800.csv", "~nobody-here/a.csv"])
def test_invalid_path_is_rejected(tmp_path: Path, path: str) -> None:
    file = tmp_path / "mine.json"
    file.write_text(f'{{"model": {{"layers": [{{}}]}}, "data": {{"path": "{path}"}}}}')
    (line,) = error_lines(file)
    assert line.startswith(f"{file}: data.path: ")


def test_missing_keys_are_reported(tmp_path: Path) -> None:
    path = tmp_path / "empty.toml"
    path.write_text("")
    assert error_lines(path) == [f"{path}: data: missing"]
    path.write_text("[model]")
    assert error_lines(path) == [f"{path}: model.layers: missing", f"{path}: data: missing"]


def test_missing_model_is_inferred_from_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    rows = "".join(
        f"{i},name {i},2024-01-{i % 28 + 1:02},{i * 7 % 5},{i % 3},{i % 2}\n" for i in range(60)
    )
    (tmp_path / "rows.csv").write_text(f"id,name,day,size,age,y\n{rows}")
    path = tmp_path / "min.toml"
    path.write_text('[data]\npath = "rows.csv"\ndrop = "day"\ntest = 0.5\n[train]\nepochs = 3\n')
    recipe = load(path)
    bare = load("rows.csv")
    assert recipe.name == "min"
    assert recipe.model == bare.model
    assert recipe.data == bare.data.model_copy(update={"test": 0.5, "drop": ("day",)})
    assert (recipe.train.optimizer, recipe.train.epochs) == (bare.train.optimizer, 3)
    assert load(path, sets=["data.drop=size"]).data.drop == ("size",)
    assert load({"data": {"source": "iris"}}).model == bare.model


@pytest.mark.parametrize(
    ("sets", "expected"),
    [
        ([], ("bsp", "gradient", 1)),
        (["mode=delta"], ("bsp", "delta", 10)),
        (["mode=iterative_reduce"], ("bsp", "delta", 10)),
        (["train.local_steps=5"], ("bsp", "delta", 5)),
        (["train.local_steps=1"], ("bsp", "gradient", 1)),
        (["consistency=async"], ("asp", "delta", "auto")),
        (["consistency=ssp", "mode=delta"], ("ssp", "delta", 10)),
        (["consistency=ssp", "train.local_steps=1"], ("ssp", "delta", 1)),
        (["consistency=asp", "train.reset_every=5"], ("asp", "delta", "auto")),
        (["consistency=asp", "mode=gradient"], ("asp", "gradient", 1)),
        (["consistency=async", "mode=hogwild"], ("asp", "gradient", 1)),
        (["mode=hogwild", "train.gradient_chunks=2"], ("asp", "gradient", 1)),
    ],
)
def test_ssp_and_asp_push_deltas_if_they_can(sets: list[str], expected: tuple[object, ...]) -> None:
    recipe = load("digits", sets=sets)
    for one in (recipe, *map(Recipe.model_validate, (recipe.dump(), recipe.dump_explicit()))):
        assert (one.consistency, one.mode, one.train.local_steps) == expected


@pytest.mark.parametrize(
    ("sets", "reason"),
    [
        (["consistency=bsp", "train.local_steps=auto"], "requires deltas in ASP"),
        (["mode=gradient", "train.local_steps=auto"], "requires deltas in ASP"),
        (["consistency=ssp", "train.local_steps=auto"], "requires deltas in ASP"),
        (["consistency=asp", "train.local_steps=0"], 'must be "auto", or a whole number'),
        (["consistency=asp", "train.local_steps=automatic"], 'must be "auto", or a whole number'),
        (["consistency=asp", "train.gradient_chunks=2"], "stale gradients"),
        (["consistency=ssp", "train.gradient_chunks=2"], "stale gradients"),
    ],
)
def test_settings_that_do_not_suit_the_consistency_are_refused(
    sets: list[str], reason: str
) -> None:
    (line,) = error_lines("digits", sets=sets)
    assert sets[-1].partition("=")[0] in line
    assert reason in line


def test_automatic_local_steps_select_asp() -> None:
    recipe = load_recipe("digits", sets=["train.local_steps=auto"]).config
    assert (recipe.consistency, recipe.mode) == ("asp", "delta")


def test_a_sparse_model_has_little_momentum_by_default_if_its_gradients_are_stale() -> None:
    document = {"model": {"layers": [{"type": "sparse_linear"}]}, "data": {"path": "a.csv"}}
    trains = [load(document, sets=[f"consistency={one}"]).train for one in ("bsp", "asp")]
    assert [(one.momentum, one.beta1) for one in trains] == [(0.9, 0.9), (0.0, 0.5)]


def test_a_restarted_run_goes_on_pushing_gradients() -> None:
    resumed = load("digits", sets=["mode=hogwild"])
    recipe = load("digits", sets=["consistency=asp"], resumed=resumed)
    assert (recipe.mode, recipe.train.local_steps) == ("gradient", 1)


@pytest.mark.parametrize(
    ("sets", "codec"),
    [
        ([], None),
        (["mode=delta"], None),
        (["mode=hogwild"], None),
        (["consistency=asp"], "int2"),
        (["consistency=ssp"], "int2"),
        (["consistency=asp", "train.compression=int8"], "int8"),
        (["consistency=asp", "train.compression=none"], None),
        (["train.compression=none"], None),
    ],
)
def test_only_asynchronous_deltas_are_compressed_by_default(
    tmp_path: Path, sets: list[str], codec: str | None
) -> None:
    recipe = load("digits", sets=sets)
    (path := tmp_path / "dumped.toml").write_text(to_toml(recipe.dump_for_file()))
    copies = map(Recipe.model_validate, (recipe.dump(), recipe.dump_explicit()))
    for one in (recipe, load(path), *copies):
        assert one.train.compression == codec


def test_unknown_mode_is_rejected() -> None:
    assert error_lines("digits", sets=["mode=sync"]) == [
        "--set mode: must be one of gradient, delta, hogwild, "
        "iterative_reduce, sandblaster, not 'sync'"
    ]


def test_solver_deerrors_to_full_batch() -> None:
    recipe = load({"data": {"source": "iris"}, "mode": "sandblaster"})
    assert (recipe.mode, recipe.consistency) == ("gradient", "bsp")
    assert (recipe.train.solver, recipe.train.epochs) == ("lbfgs", 500)
    assert recipe.train.batch_size == load("a9a").train.batch_size == MAX_BATCH_SIZE
    cg = load("digits", sets=["mode=sandblaster", "train.solver=cg", "train.batch_size=500"])
    assert (cg.train.solver, cg.train.batch_size, cg.train.local_steps) == ("cg", 500, 20)


@pytest.mark.parametrize(
    ("sets", "line"),
    [
        (
            ["train.solver=cg", "consistency=asp"],
            '--set train.solver: requires consistency = "bsp"; to use an optimizer instead, add '
            "--set train.solver=none --set train.l2=0",
        ),
        (
            ["train.solver=cg", "train.clip_norm=1"],
            "--set train.clip_norm: cannot be combined with train.solver",
        ),
        (
            ["train.solver=cg", "pretrain.method=rbm"],
            "--set train.solver: cannot be combined with pretrain.method",
        ),
        (
            ["train.l2=1"],
            "--set train.l2: requires train.solver: for an optimizer, use train.weight_decay",
        ),
        (
            ["mode=iterative_reduce", "consistency=asp"],
            '--set consistency: mode "iterative_reduce" requires "bsp", not "asp"',
        ),
        (
            ["mode=hogwild", "train.local_steps=10"],
            "--set train.local_steps: more than 1 needs deltas, but the mode, or that of the resumed "
            'run, is "gradient"',
        ),
        (
            ["mode=delta", "train.reset_every=5"],
            "--set train.reset_every: cannot be combined with local steps: BSP resets the workers' "
            "optimizer after every push",
        ),
        (
            ["mode=delta", "train.local_steps=1"],
            "--set train.local_steps: must be more than 1 with momentum, because BSP resets the "
            "workers' optimizer after every push",
        ),
        (["staleness=4"], "--set staleness: only SSP has a bound, and this is BSP"),
        (
            ["consistency=asp", "train.microbatches=4"],
            "--set train.microbatches: only BSP splits a minibatch among the workers",
        ),
        (
            ["train.beta1=0.5"],
            "--set train.beta1: momentum does not use it: set train.optimizer to adam or adamw",
        ),
        (
            ["train.top_k_density=0.1"],
            '--set train.top_k_density: requires train.compression = "top_k"',
        ),
        (
            ["mode=delta", "train.local_steps=0"],
            '--set train.local_steps: must be "auto", or a whole number from 1 to 10,000, not 0',
        ),
    ],
)
def test_conflicting_keys_are_rejected(sets: list[str], line: str) -> None:
    assert error_lines("digits", sets=sets) == [line]


def test_errors_name_the_overridden_key() -> None:
    keys = [key for key, _, _ in list_values(load_recipe("iris", environ={}))]
    assert len(keys) > 60
    valid = 0
    errors = []
    for key in keys:
        for value in ("1", "2", "1000", "0.001", "30.5", "true", "asp", "file.csv"):
            try:
                load_recipe("iris", sets=[f"{key}={value}"], environ={})
                valid += 1
            except ConfigurationError as error:
                errors.append((f"--set {key}: ", str(error)))
    assert valid > 150
    for start, line in errors:
        assert line.startswith(start)
        assert "\n" not in line


def test_mode_decides_where_the_optimizer_runs() -> None:
    sets = ["train.local_steps=10", "train.weight_decay=0.01", "train.microbatches=2"]
    for mode in ("gradient", "delta"):
        recipe = load("digits", sets=[f"mode={mode}", *(sets if mode != "gradient" else sets[1:])])
        spec = plan_of(recipe).spec(workers=2, min_workers=2, min_shards=1)
        assert TableRunSpec.model_validate(json.loads(spec.model_dump_json())) == spec
        assert spec.mode == mode
        extra = recipe.train.build_optimizer()
        assert extra.weight_decay == 0.01
        if mode == "gradient":
            assert (spec.table.optimizer, spec.local_optimizer) == (extra, None)
        else:
            added = (
                spec.table.optimizer.name,
                spec.table.optimizer.rate_at(9),
                spec.table.optimizer.weight_decay,
            )
            assert (added, spec.local_optimizer, spec.local_steps) == (("sgd", 1.0, 0.0), extra, 10)


@pytest.mark.parametrize("consistency", ["bsp", "ssp", "asp"])
def test_a_key_of_a_recipe_may_become_unused_by_an_override(
    consistency: str, tmp_path: Path
) -> None:
    recipe = load("charlm-lstm", sets=[f"consistency={consistency}"])
    saved = tmp_path / "recipe.toml"
    saved.write_bytes(recipe_file(recipe, "run"))
    assert load(str(saved)).train.microbatches == (2 if consistency == "bsp" else None)


def test_a_solver_refuses_a_schedule() -> None:
    sets = ["train.solver=lbfgs", 'train.learning_rate={kind="cosine",start=0.1,steps=9}']
    (line,) = error_lines("digits", sets=sets)
    assert line.startswith("--set train.learning_rate: it belongs to an optimizer")


def test_a_file_must_use_its_own_keys(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    path.write_text("staleness = 2\n" + bundled_recipe_text("digits"))
    assert error_lines(str(path)) == [f"{path}: staleness: only SSP has a bound, and this is BSP"]
    assert load(str(path), sets=["consistency=ssp"]).staleness == 2


def test_mode_aliases(tmp_path: Path) -> None:
    path = tmp_path / "hog.toml"
    path.write_text('mode = "hogwild"\n' + RECIPE_TOML.split("\n", 3)[3])
    loaded = load_recipe(path, environ={})
    assert (loaded.config.mode, loaded.config.consistency) == ("gradient", "asp")
    assert loaded.provenance["consistency"] == str(path)
    assert load("digits", sets=["mode=hogwild"]).consistency == "asp"
    reduced = load("digits", sets=["mode=iterative_reduce", "train.local_steps=5"])
    assert (reduced.mode, reduced.consistency, reduced.train.local_steps) == ("delta", "bsp", 5)


def test_learning_rate_schedules_are_shown_and_validated(tmp_path: Path) -> None:
    path = tmp_path / "rates.toml"
    form = '{ kind = "cosine", start = 0.1, end = 0.001, steps = 2000 }'
    path.write_text(f"{RECIPE_TOML}[train]\nwarmup = 100\nlearning_rate = {form}\n")
    loaded = load_recipe(path, sets=["train.learning_rate.steps=500"], environ={})
    optimizer = loaded.config.train.build_optimizer()
    assert (optimizer.rate_at(0), optimizer.rate_at(500)) == (
        pytest.approx(0.001),
        pytest.approx(0.001),
    )
    rows = {key: (value, source) for key, value, source in list_values(loaded)}
    assert rows["train.learning_rate.kind"] == ('"cosine"', str(path))
    assert rows["train.learning_rate.steps"] == ("500", "command line")
    again = Recipe.model_validate(json.loads(json.dumps(loaded.config.dump())))
    assert again == loaded.config
    assert load(path, sets=["train.learning_rate=0.5"]).train.learning_rate == 0.5
    assert error_lines(path, sets=["train.learning_rate.steps=0"]) == [
        "--set train.learning_rate.steps: must be positive, not 0"
    ]
    assert error_lines(
        "digits", sets=['train.learning_rate={kind="step", start=0.1, factor=0.5}']
    ) == ["command line: train.learning_rate.every: missing"]
    assert error_lines(
        "digits", sets=['train.learning_rate={kind="exponential", start=0.1, factor=2.0}']
    ) == ["--set train.learning_rate.factor: must be at most 1.0, not 2.0"]


@pytest.mark.parametrize("key", ["setup", "options"])
def test_recipe_file_cannot_run_commands_on_slurm(tmp_path: Path, key: str) -> None:
    path = tmp_path / "untrusted.toml"
    value = '["--export=BASH_ENV=x"]'
    path.write_text(f"{RECIPE_TOML}[launch.slurm]\n{key} = {value}\n")
    (line,) = error_lines(path)
    assert f"launch.slurm.{key}: for security, a recipe file cannot" in line
    assert getattr(load(path, sets=[f"launch.slurm.{key}={value}"]).launch.slurm, key)


def test_recipe_file_cannot_set_spark_properties(tmp_path: Path) -> None:
    path = tmp_path / "untrusted.toml"
    conf = '{"spark.pyspark.python" = "evil"}'
    path.write_text(f"{RECIPE_TOML}[launch.spark]\nconf = {conf}\n")
    assert "a recipe file cannot set what runs commands" in error_lines(path)[0]
    path.write_text(RECIPE_TOML)
    assert load(path, sets=[f"launch.spark.conf={conf}"]).launch.spark.conf


@pytest.mark.parametrize(
    "key", ["kubernetes.image", "kubernetes.pod_template", "spark.master", "ray.address"]
)
def test_recipe_file_cannot_select_code_or_a_server(tmp_path: Path, key: str) -> None:
    path = tmp_path / "untrusted.toml"
    path.write_text(f'{RECIPE_TOML}[launch]\n{key} = "theirs"\n')
    (line,) = error_lines(path)
    assert f"launch.{key}: for security, a recipe file cannot" in line


def test_recipe_file_cannot_set_zookeeper_credentials(tmp_path: Path) -> None:
    path = tmp_path / "untrusted.toml"
    option = "cluster.zookeeper.auth_file"
    path.write_text(
        f'{RECIPE_TOML}[cluster.zookeeper]\naddress = "zoo:2181"\nauth_file = "~/.netrc"\n'
    )
    assert error_lines(path) == [
        f"{path}: {option}: for security, a recipe file cannot set the ZooKeeper credentials: "
        f"use --set {option}=FILE"
    ]
    variable = {"PARAMSERVER_CLUSTER__ZOOKEEPER__AUTH_FILE": "/own"}
    for given in ({"sets": [f"{option}=/own"]}, {"environ": variable}):
        assert load(path, **given).cluster.zookeeper.auth_file == Path("/own")


@pytest.mark.parametrize(
    ("typo", "key"),
    [("cluster.timout", "cluster.timeout"), ("train.microbatch", "train.microbatches")],
)
def test_unknown_key_gets_a_suggestion(typo: str, key: str) -> None:
    expected = f"--set {typo}: unknown key (did you mean {key}?)"
    assert error_lines("digits", sets=[f"{typo}=2"]) == [expected]


def test_unknown_key_lists_its_section_instead_of_a_loose_match_elsewhere() -> None:
    (line,) = error_lines("digits", sets=["train.parts=2"])
    assert "cluster.port" not in line
    assert "microbatches" in line


def test_unused_momentum_override_is_rejected() -> None:
    environ = {"PARAMSERVER_TRAIN__MOMENTUM": "0.9"}
    assert error_lines("iris-mlp", environ=environ) == [
        "environment PARAMSERVER_TRAIN__MOMENTUM: train.momentum: sgd does not use it: set "
        "train.optimizer to momentum or nesterov"
    ]
    assert (
        load("iris-mlp", environ=environ, sets=["train.optimizer=nesterov"]).train.momentum == 0.9
    )
    assert load("digits", sets=["train.optimizer=adam"]).train.momentum == 0.7


def test_paramserver_data_sets_data_root(tmp_path: Path) -> None:
    loaded = load_recipe("mnist", environ={"PARAMSERVER_DATA": str(tmp_path)})
    assert loaded.config.data.root == tmp_path
    assert loaded.provenance["data.root"] == "environment PARAMSERVER_DATA"


def train_accuracy(recipe: Recipe) -> float:
    """Train in a single process with a plain NumPy optimizer, and return the test accuracy."""
    data = load_dataset(recipe.data)
    model = Model.for_dataset(recipe.model, data)
    learner = Learner(open_engine("numpy"), model, 512)
    optimizer = recipe.train.build_optimizer()
    assert optimizer.name == "momentum"
    weights = model.initial_weights(recipe.seed)
    velocity = np.zeros_like(weights)
    gradient = np.empty_like(weights)
    x, y = data.buffers(512)
    step = 0
    for epoch in range(recipe.train.epochs):
        order = permutation(recipe.seed, epoch, len(data.train.features()))
        for start in range(0, len(order), recipe.train.batch_size):
            rows = order[start : start + recipe.train.batch_size]
            count = len(rows)
            data.batch(rows, x[:count], y[:count])
            assert learner.gradient(weights, x[:count], y[:count], gradient).finite
            rate, momentum, _ = optimizer.hyperparameters_at(step)
            velocity *= np.float32(momentum)
            velocity += gradient / np.float32(count)
            weights -= np.float32(rate) * velocity
            step += 1
    count = len(data.test.features())
    data.test.read(0, count, x[:count], y[:count])
    return learner.evaluate(weights, x[:count], y[:count]).sums["accuracy"] / count


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in (1, 2))])
def test_digits_accuracy(seed: int) -> None:
    assert train_accuracy(load("digits", sets=[f"seed={seed}"])) >= 0.96


def test_iris_accuracy() -> None:
    assert train_accuracy(load("iris")) >= 0.9


def test_a_script_is_referred_to_its_command(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("import torch\n")
    with pytest.raises(ConfigurationError, match="script.*`paramserver run`"):
        load_recipe(str(tmp_path / "train.py"), environ={})
