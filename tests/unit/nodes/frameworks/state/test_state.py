"""A script's state survives its file, and reaches a worker that starts at the script's top."""

from __future__ import annotations

import argparse
import collections
import dataclasses
import enum
import gc
import math
import random
import time
import weakref
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from safetensors.numpy import load_file

from nodes.frameworks.state import (
    NUMPY,
    Attributes,
    Generators,
    OpenState,
    ScriptState,
    decode,
    encode,
    export_model,
    suspects,
)
from paramserver.errors import BadCheckpoint, UserError


class Pair(NamedTuple):
    left: int
    right: float


class Color(enum.Enum):
    RED = 1


@dataclasses.dataclass
class Meter:
    total: float = 0.0


class Model:
    def __init__(self, size: int = 3) -> None:
        self.weight = np.zeros(size)

    def state_dict(self) -> dict[str, Any]:
        return {"weight": self.weight}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.weight[...] = state["weight"]


def registered(*objects: object) -> ScriptState:
    state = ScriptState(NUMPY)
    state.register(objects)
    return state


@pytest.mark.parametrize(
    "value",
    [
        [None, True, -(2**70), 2**63, math.inf, b"\xff", "é", 1j, range(1, 9, 2), Path("a")],
        {(1, "a"): {2, 3}, None: frozenset({1}), 1.5: bytearray(b"a")},
        [collections.Counter("aab"), collections.defaultdict(list, a=[1])],
        [collections.OrderedDict(b=1, a=2), collections.deque([1], maxlen=2)],
        [np.float16(1.5), np.bool_(True), np.str_("a"), np.datetime64("2020-01-01")],
        [np.arange(6).reshape(2, 3).T, np.zeros((0, 2)), np.array(1.0), np.array(["ab"])],
        [np.array([1, "a"], object), Pair(1, 2.0), Color.RED, Meter(2.0), argparse.Namespace(a=1)],
    ],
)
def test_a_tree_keeps_its_types_and_values(value: Any) -> None:
    assert repr(decode(encode(value, NUMPY), NUMPY)) == repr(value)


def test_generators_continue_their_sequences() -> None:
    own: Any = [np.random.default_rng(1), np.random.RandomState(1), random.Random(1)]
    copies = decode(encode(own, NUMPY), NUMPY)
    assert [one.random() for one in copies] == [one.random() for one in own]


def test_a_seeded_block_leaves_the_global_generators_alone() -> None:
    generators = Generators(NUMPY)
    before = generators.new_seeds()
    drawn = []
    for _ in range(2):
        with generators.seeded(2**62):
            drawn.append((random.random(), np.random.random()))
            assert generators.new_seeds() != before
    assert drawn[0] == drawn[1]
    assert generators.new_seeds() == before


def test_what_cannot_be_saved_is_refused_at_once_and_by_name() -> None:
    with pytest.raises(UserError, match=r"dict\.it is a list_iterator.*; a int cannot"):
        registered(Model(), {"it": iter([])}, 3)
    with pytest.raises(UserError, match=r"run\.state\.log\.0 is a list_iterator"):
        registered().variables.log = [iter([])]


def test_objects_and_variables_are_loaded_in_place(tmp_path: Path) -> None:
    models = [Model(), Model()]
    source, newcomer = map(registered, models)
    models[0].weight += 1
    source.variables.best = 0.5
    source.variables["same"] = models[0].weight
    source.save(tmp_path / "state", {"position": (1, 2)})
    expected = random.random()
    weight = models[1].weight
    snapshot = OpenState(tmp_path / "state", NUMPY)
    newcomer.load(snapshot, final=True)
    assert snapshot.loop == {"position": (1, 2)}
    assert newcomer.variables.same is models[1].weight is weight
    assert newcomer.checksums() == source.checksums()
    assert list(source.checksums()) == ["Model.weight"]
    assert newcomer.variables.best == 0.5
    assert random.random() == expected


@pytest.mark.parametrize(("other", "named"), [(Model(4), "Model does not match"), ([], "list")])
def test_other_objects_are_refused(tmp_path: Path, other: object, named: str) -> None:
    registered(Model()).save(tmp_path / "state", None)
    state = registered(other)
    snapshot = OpenState(tmp_path / "state", NUMPY)
    state.load(snapshot, final=False)
    with pytest.raises(UserError, match=named):
        state.load(snapshot, final=True)


@pytest.mark.parametrize("has_rows", [False, True])
def test_a_model_file_without_tensors_is_a_warning(
    has_rows: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    registered([np.zeros(2)]).save(tmp_path / "state", None)
    export_model(tmp_path / "state", tmp_path / "model", has_rows=has_rows)
    assert ("has no tensors" in caplog.text) is not has_rows


def test_a_model_file_is_no_state_file(tmp_path: Path) -> None:
    registered(Model()).save(tmp_path / "state", None)
    export_model(tmp_path / "state", tmp_path / "model")
    assert load_file(tmp_path / "model") == {}
    with pytest.raises(BadCheckpoint, match="not a script's state"):
        OpenState(tmp_path / "model", NUMPY)


def test_the_objects_of_earlier_phases_are_not_kept_alive() -> None:
    model = Model()
    state = registered(model)
    reference = weakref.ref(model)
    state.register([model := Model()])
    gc.collect()
    assert reference() is None


class Trainer:
    def __init__(self, host: str) -> None:
        self.model = Model()
        self.teacher = Model()
        self.data = np.arange(4.0)
        self.host = host
        self.count = 0
        self.is_first = False
        self.history = [0]
        self.batch = self.data[:2]
        self.average = self.model.state_dict()
        self.lines = iter([])
        self.best: object = None
        self.state = registered(self.model, self)
        self.state.end_setup()

    def train(self) -> None:
        self.count = 1
        self.best = Meter(2.0)
        self.batch = self.data[2:]
        self.teacher.weight += 2
        self.average["weight"] = self.model.weight + 0.5
        self.history.append(1)

    def values(self) -> Any:
        arrays = [
            self.model.weight,
            self.teacher.weight,
            self.average["weight"],
            self.data,
            self.batch,
        ]
        return self.count, self.is_first, self.history, self.best, [one.tolist() for one in arrays]


def test_changed_attributes_reach_a_newcomer_and_the_others_stay_its_own(tmp_path: Path) -> None:
    source = Trainer("a")
    newcomer = Trainer("b")
    source.train()
    source.state.save(tmp_path / "state", None)
    # as if by code that opens the epoch
    newcomer.is_first = True
    history = newcomer.history
    newcomer.state.load(OpenState(tmp_path / "state", NUMPY), final=True)
    assert (newcomer.values(), newcomer.host) == (source.values(), "b")
    assert newcomer.history is history
    assert newcomer.state.variable_checksums() == source.state.variable_checksums()


def test_shared_variables_overwrite_neither_the_model_nor_the_data() -> None:
    main = Trainer("a")
    other = Trainer("b")
    main.train()
    other.state.load_values(main.state.pack_values(main.state.named_variables()))
    assert other.values() == main.values()


def test_a_large_attribute_is_state_if_its_own_floats_change() -> None:
    trainer = Trainer("a")
    model = Model()
    vars(trainer).update(models=[model], sampler={"rows": np.ones(4), "order": np.arange(4)})
    state = registered(model, Attributes(trainer, max_bytes=0))
    state.end_setup()
    model.weight += 1
    trainer.teacher.weight += 1
    vars(trainer)["sampler"]["order"] += 1
    assert list(state.named_variables()) == ["Trainer.teacher"]


def test_a_tensor_with_two_names_counts_once_toward_a_marks_size() -> None:
    state = registered(model := Model())
    state.variables.params = model.weight
    size = sum(tensor.nbytes for tensor in model.state_dict().values())
    assert state.pack_small(size, with_objects=True)[1] == []


def test_a_view_that_reuses_the_first_ones_id_does_not_overwrite_the_data(tmp_path: Path) -> None:
    source = Trainer("a")
    newcomer = Trainer("b")
    del source.batch
    source.batch = source.data[2:]
    source.state.save(tmp_path / "state", None)
    newcomer.state.load(OpenState(tmp_path / "state", NUMPY), final=True)
    assert newcomer.values() == source.values()


def test_a_method_in_an_attribute_stays_bound() -> None:
    source = Trainer("a")
    newcomer = Trainer("b")
    assert decode(encode(source.values, NUMPY), NUMPY, newcomer.train) == newcomer.values


def test_an_object_that_only_the_loop_creates_is_refused(tmp_path: Path) -> None:
    (source := Trainer("a")).best = Model()
    source.state.save(tmp_path / "state", None)
    with pytest.raises(UserError, match=r"Trainer.best is a Model .* create it before the loop"):
        Trainer("b").state.load(OpenState(tmp_path / "state", NUMPY), final=True)


def test_the_variables_that_have_changed_and_are_not_registered_are_suspects() -> None:
    model = Model()
    meter = Meter()
    large = np.zeros((3000, 1000)).T
    count = 0
    history = collections.defaultdict(list, loss=[1])
    began = time.time()
    state = registered(model)
    weight = model.weight
    before = suspects.fingerprints(state)
    count = count + 1
    began = began + 1
    meter.total = 1.0
    history["loss"].append(2)
    weight += 1
    large += 1
    names = suspects.differing(before, suspects.fingerprints(state))
    assert {name.partition(".")[2] for name in names} == {
        "count",
        "history",
        "meter.total",
        "large",
    }


def test_a_suspect_is_named_after_self_only_if_its_object_has_no_other_name() -> None:
    class Loop:
        def fit(self) -> list[str]:
            self.iteration = 0
            names = suspects.fingerprints(registered(Model()))
            return [name.partition(".")[2] for name in names if name.endswith(".iteration")]

    without_name = Loop().fit()
    loop = Loop()
    with_name = loop.fit()
    assert (without_name, with_name) == (["self.iteration"], ["loop.iteration"])
