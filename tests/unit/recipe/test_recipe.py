import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.data import load_dataset, permutation
from nodes.models import Model
from nodes.recipe.config import MAX_BATCH_SIZE, Recipe
from nodes.recipe.loading import bundled_recipes, load_recipe
from nodes.worker.learner import Learner
from paramserver.config.loading import list_values
from paramserver.errors import ConfigurationError
from paramserver.spec.run import RunSpec
from paramserver_kernels.factory import open_engine
from tests.harness.cluster import plan_of

OWN = """
consistency = "ssp"
staleness = 2

[model]
layers = [{ units = 8 }, {}]

[data]
path = "rows.csv"
"""


def load(name: str | Path | dict[str, Any], **layers: Any) -> Recipe:
    return load_recipe(name, **{"environ": {}, **layers}).config


def lines(name: str | Path | dict[str, Any], **layers: Any) -> list[str]:
    with pytest.raises(ConfigurationError) as caught:
        load(name, **layers)
    return str(caught.value).splitlines()


@pytest.mark.parametrize("name", ["digits", "iris", "mnist"])
def test_shipped_recipes_survive_json(name: str) -> None:
    recipe = load(name)
    assert recipe.name == name
    assert Recipe.model_validate(json.loads(json.dumps(recipe.dump()))) == recipe


def test_a_file_of_one_s_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "my recipe.toml"
    path.write_text(OWN)
    recipe = load(path)
    assert (recipe.name, recipe.consistency, recipe.staleness) == ("my-recipe", "ssp", 2)
    assert recipe.data.path == tmp_path / "rows.csv"
    as_json = tmp_path / "same.json"
    as_json.write_text(json.dumps(recipe.dump()))
    assert load(as_json) == recipe


def test_an_unknown_recipe_lists_the_names() -> None:
    assert lines("mnits") == [
        f"unknown recipe 'mnits' (did you mean mnist?): use {', '.join(bundled_recipes())}, or the path of a "
        ".toml or .json file"
    ]
    assert lines("none.toml") == ["none.toml: no such file"]
    assert lines("some/folder") == ["some/folder: no such file"]


@pytest.mark.parametrize("content", [b"", b"PK\x03\x04\xff\xfe"])
def test_a_workbook_is_called_one(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "book.xlsx"
    assert lines(path) == [f"{path}: no such file"]
    path.write_bytes(content)
    assert lines(path) == [f"{path}: an Excel workbook: save it as CSV"]
    says = "data.path: book.xlsx is an Excel workbook: save it as CSV"
    assert lines({"data": {"path": str(path)}}) == [f"recipe: {says}"]


def test_the_folder_of_a_run_is_called_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pumps").mkdir()
    (tmp_path / "pumps/recipe.toml").touch()
    assert lines("pumps") == [
        "pumps: the folder of a run, not of images: `paramserver train --resume pumps` goes on with "
        "it, `paramserver train pumps/recipe.toml` trains anew"
    ]
    (tmp_path / "pumps/old").mkdir()
    (tmp_path / "pumps/old/1.jpg").touch()
    assert load("pumps").data.kind == "images"


def test_a_home_that_is_none_is_one_line(tmp_path: Path) -> None:
    says = "~nobody-of-this-name/x.csv: the home folder of its ~ is unknown: write the whole path"
    path = tmp_path / "own.toml"
    path.write_text(OWN.replace("rows.csv", "~nobody-of-this-name/x.csv"))
    assert lines(path) == [f"{path}: data.path: {says}"]
    assert lines("~nobody-of-this-name/x.csv") == [says]


def test_every_fault_is_one_line_with_its_source(tmp_path: Path) -> None:
    path = tmp_path / "bad.toml"
    path.write_text(
        'consistency = "bps"\n[model]\nlayers = [{ units = 3 }, { units = 0 }]\n'
        '[data]\nsource = "digits"\n[train]\nbatchsize = 3\n'
    )
    assert sorted(lines(path, sets=["train.epochs=many"])) == [
        "--set train.epochs: must be a whole number, not 'many'",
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
def test_a_wrong_layer_or_optimizer_gets_the_nearest_one(key: str, end: str) -> None:
    (line,) = lines("digits", sets=[key])
    assert ": must be one of " in line
    assert line.endswith(end)


@pytest.mark.parametrize("path", ["a\\u0000.csv", "\\ud800.csv", "~nobody-here/a.csv"])
def test_a_path_that_no_file_can_have_is_one_line(tmp_path: Path, path: str) -> None:
    file = tmp_path / "mine.json"
    file.write_text(f'{{"model": {{"layers": [{{}}]}}, "data": {{"path": "{path}"}}}}')
    (line,) = lines(file)
    assert line.startswith(f"{file}: data.path: ")


def test_what_is_missing_is_named(tmp_path: Path) -> None:
    path = tmp_path / "empty.toml"
    path.write_text("")
    assert lines(path) == [f"{path}: data: missing"]
    path.write_text("[model]")
    assert lines(path) == [f"{path}: model.layers: missing", f"{path}: data: missing"]


def test_a_recipe_without_a_model_gets_one_for_its_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    rows = "".join(
        f"{i},name {i},2024-01-{i % 28 + 1:02},{i * 7 % 5},{i % 3},{i % 2}\n" for i in range(60)
    )
    (tmp_path / "rows.csv").write_text(f"id,name,day,size,age,y\n{rows}")
    path = tmp_path / "min.toml"
    path.write_text('[data]\npath = "rows.csv"\ndrop = "day"\ntest = 0.5\n[train]\nepochs = 3\n')
    recipe, bare = load(path), load("rows.csv")
    assert recipe.name == "min"
    assert recipe.model == bare.model
    assert recipe.data == bare.data.model_copy(update={"test": 0.5, "drop": ("day", "id", "name")})
    assert recipe.train == bare.train.model_copy(update={"epochs": 3})
    assert load(path, sets=["data.drop=size"]).data.drop == ("size", "id", "name", "day")
    assert load({"data": {"source": "iris"}}).model == bare.model


def test_modes_that_there_are_not_are_refused() -> None:
    assert lines("digits", sets=["mode=sync"]) == [
        "--set mode: must be one of gradient, delta, average, downpour, hogwild, iterative_reduce, "
        "sandblaster, not 'sync'"
    ]


def test_a_solver_takes_all_the_data_unless_told_otherwise() -> None:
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
            '--set train.solver: needs the consistency "bsp": it takes whole gradients',
        ),
        (
            ["train.solver=cg", "train.clip_norm=1"],
            "--set train.clip_norm: does not go with train.solver, which needs the whole gradient",
        ),
        (
            ["train.solver=cg", "pretrain.method=rbm"],
            "--set train.solver: pretrains no layers: leave out pretrain.method",
        ),
        (
            ["train.l2=1"],
            "--set train.l2: belongs to train.solver: train.weight_decay is that of an optimizer",
        ),
        (
            ["mode=average", "consistency=ssp"],
            '--set consistency: mode "average" needs "bsp", not "ssp": a mean takes every microbatch',
        ),
        (
            ["mode=iterative_reduce", "consistency=asp"],
            '--set consistency: mode "iterative_reduce" needs "bsp", not "asp": set it so, or '
            "leave it out",
        ),
        (
            ["train.local_steps=10"],
            '--set train.local_steps: over 1 needs the mode "delta", "average" or "downpour": "gradient" '
            "pushes after each step",
        ),
        (
            ["mode=delta", "train.reset_every=5"],
            '--set train.reset_every: needs the mode "gradient": in "delta" each period begins without '
            "state",
        ),
        (
            ["mode=delta", "train.pull_every=5"],
            '--set train.pull_every: needs the mode "downpour", not "delta"',
        ),
        (
            ["mode=downpour", "consistency=ssp"],
            '--set consistency: mode "downpour" needs "asp", not "ssp": set it so, or leave it out',
        ),
        (["mode=delta", "train.local_steps=0"], "--set train.local_steps: must be positive, not 0"),
    ],
)
def test_pairs_that_do_not_fit_are_one_line(sets: list[str], line: str) -> None:
    assert lines("digits", sets=sets) == [line]


def test_whatever_one_key_is_set_to_a_fault_names_this_key() -> None:
    keys = [key for key, _, _ in list_values(load_recipe("iris", environ={}))]
    assert len(keys) > 60
    valid, faults = 0, []
    for key in keys:
        for value in ("1", "2", "1000", "0.001", "30.5", "true", "asp", "file.csv"):
            try:
                load_recipe("iris", sets=[f"{key}={value}"], environ={})
                valid += 1
            except ConfigurationError as error:
                faults.append((f"--set {key}: ", str(error)))
    assert valid > 150
    for start, line in faults:
        assert line.startswith(start)
        assert "\n" not in line


def test_a_mode_decides_which_rule_runs_where() -> None:
    sets = ["train.local_steps=10", "train.weight_decay=0.01", "train.microbatches=2"]
    for mode in ("gradient", "delta", "average"):
        recipe = load("digits", sets=[f"mode={mode}", *(sets if mode != "gradient" else sets[1:])])
        spec = plan_of(recipe).spec(workers=2, min_workers=2, min_shards=1)
        assert RunSpec.model_validate(json.loads(spec.model_dump_json())) == spec
        assert spec.mode == mode
        own = recipe.train.build_optimizer()
        assert own.weight_decay == 0.01
        if mode == "gradient":
            assert (spec.table.optimizer, spec.local_optimizer) == (own, None)
        else:
            added = (
                spec.table.optimizer.name,
                spec.table.optimizer.rate_at(9),
                spec.table.optimizer.weight_decay,
            )
            assert (added, spec.local_optimizer, spec.local_steps) == (("sgd", 1.0, 0.0), own, 10)
        assert spec.table.combine == ("mean" if mode == "average" else "update")


def test_downpour_has_the_optimizer_on_the_shards_and_two_periods() -> None:
    for own, every in ((["train.pull_every=30"], 30), ([], 10)):
        sets = ["mode=downpour", "train.optimizer=adagrad", "train.local_steps=10", *own]
        recipe = load("digits", sets=sets)
        spec = plan_of(recipe).spec(workers=2, min_workers=2, min_shards=1)
        assert (spec.mode, spec.local_steps, spec.pull_every) == ("downpour", 10, every)
        assert (spec.table.optimizer, spec.local_optimizer) == (
            recipe.train.build_optimizer(),
            None,
        )
        assert spec.table.consistency == "asp"


def test_hogwild_is_a_word_for_gradient_and_asp(tmp_path: Path) -> None:
    path = tmp_path / "hog.toml"
    path.write_text('mode = "hogwild"\n' + OWN.split("\n", 3)[3])
    loaded = load_recipe(path, environ={})
    assert (loaded.config.mode, loaded.config.consistency) == ("gradient", "asp")
    assert loaded.provenance["consistency"] == str(path)
    assert load("digits", sets=["mode=hogwild"]).consistency == "asp"
    reduced = load("digits", sets=["mode=iterative_reduce", "train.local_steps=5"])
    assert (reduced.mode, reduced.consistency, reduced.train.local_steps) == ("average", "bsp", 5)


def test_every_form_of_a_rate_is_shown_and_checked(tmp_path: Path) -> None:
    path = tmp_path / "rates.toml"
    form = '{ kind = "cosine", start = 0.1, end = 0.001, steps = 2000 }'
    path.write_text(f"{OWN}[train]\nwarmup = 100\nlearning_rate = {form}\n")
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
    assert lines(path, sets=["train.learning_rate.steps=0"]) == [
        "--set train.learning_rate.steps: must be positive, not 0"
    ]
    assert lines("digits", sets=['train.learning_rate={kind="step", start=0.1, factor=0.5}']) == [
        "command line: train.learning_rate.every: missing"
    ]
    assert lines(
        "digits", sets=['train.learning_rate={kind="exponential", start=0.1, factor=2.0}']
    ) == ["--set train.learning_rate.factor: must be at most 1.0, not 2.0"]


def test_a_recipe_s_file_does_not_choose_what_is_sent_to_zookeeper(tmp_path: Path) -> None:
    path, option = tmp_path / "strange.toml", "cluster.zookeeper.auth_file"
    path.write_text(f'{OWN}[cluster.zookeeper]\naddress = "zoo:2181"\nauth_file = "~/.netrc"\n')
    assert lines(path) == [
        f"{path}: {option}: a recipe may not choose the credentials that are sent to ZooKeeper: give "
        f"your own with --set {option}=FILE"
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
    assert lines("digits", sets=[f"{typo}=2"]) == [expected]


def test_a_momentum_that_the_optimizer_would_ignore_is_refused_unless_it_is_the_file_s() -> None:
    beside = {"PARAMSERVER_TRAIN__MOMENTUM": "0.9"}
    assert lines("iris-mlp", environ=beside) == [
        "environment PARAMSERVER_TRAIN__MOMENTUM: train.momentum: sgd has none: set train.optimizer "
        "to momentum or nesterov"
    ]
    assert load("iris-mlp", environ=beside, sets=["train.optimizer=nesterov"]).train.momentum == 0.9
    assert load("digits", sets=["train.optimizer=adam"]).train.momentum == 0.7


def test_the_data_s_variable_is_the_root(tmp_path: Path) -> None:
    loaded = load_recipe("mnist", environ={"PARAMSERVER_DATA": str(tmp_path)})
    assert loaded.config.data.root == tmp_path
    assert loaded.provenance["data.root"] == "environment PARAMSERVER_DATA"


def trained(recipe: Recipe) -> float:
    """Train as one process and one microbatch do, with the optimizer in plain numpy; return the accuracy."""
    data = load_dataset(recipe.data)
    which = Model.for_dataset(recipe.model, data)
    learner = Learner(open_engine("numpy"), which, 512)
    optimizer = recipe.train.build_optimizer()
    assert optimizer.name == "momentum"
    weights = which.initial_weights(recipe.seed)
    velocity, gradient = np.zeros_like(weights), np.empty_like(weights)
    x, y = data.buffers(512)
    step = 0
    for epoch in range(recipe.train.epochs):
        order = permutation(recipe.seed, epoch, len(data.train_x))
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
    count = len(data.test_x)
    data.test_batch(0, count, x[:count], y[:count])
    return learner.evaluate(weights, x[:count], y[:count]).sums["accuracy"] / count


@pytest.mark.parametrize("seed", [0, 1, 2])
def test_digits_reach_their_accuracy(seed: int) -> None:
    assert trained(load("digits", sets=[f"seed={seed}"])) >= 0.96


def test_irises_reach_theirs() -> None:
    assert trained(load("iris")) >= 0.9
