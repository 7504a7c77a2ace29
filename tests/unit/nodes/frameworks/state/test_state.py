"""A script's state survives its file, and reaches a worker that starts at the script's top."""

from __future__ import annotations

import argparse
import collections
import dataclasses
import enum
import gc
import math
import random
import weakref
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from safetensors.numpy import load_file

from nodes.frameworks.state import (
    NUMPY,
    Generators,
    ScriptState,
    Snapshot,
    decode,
    encode,
    export_model,
    frames,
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
    before, drawn = generators.checksum(), []
    for _ in range(2):
        with generators.seeded(2**62):
            drawn.append((random.random(), np.random.random()))
            assert generators.checksum() != before
    assert drawn[0] == drawn[1]
    assert generators.checksum() == before


def test_what_cannot_be_saved_is_refused_at_once_and_by_name() -> None:
    with pytest.raises(UserError, match=r"dict\.it is a list_iterator.*; a int cannot"):
        registered(Model(), {"it": iter([])}, 3)
    with pytest.raises(UserError, match=r"run\.state\.log\.0 is a list_iterator"):
        registered().variables.log = [iter([])]


def test_objects_and_variables_are_loaded_in_place(tmp_path: Path) -> None:
    models = [Model(), Model()]
    donor, joiner = map(registered, models)
    models[0].weight += 1
    donor.variables.best, donor.variables["same"] = 0.5, models[0].weight
    donor.save(tmp_path / "state", {"position": (1, 2)})
    expected, weight = random.random(), models[1].weight
    snapshot = Snapshot(tmp_path / "state", NUMPY)
    joiner.load(snapshot, final=True)
    assert snapshot.loop == {"position": (1, 2)}
    assert joiner.variables.same is models[1].weight is weight
    assert joiner.checksums() == donor.checksums()
    assert list(donor.checksums()) == ["Model.weight", "run.state.best"]
    assert random.random() == expected


@pytest.mark.parametrize(
    ("other", "named"), [(Model(4), "Model does not match"), (Meter(), "Meter")]
)
def test_other_objects_are_refused(tmp_path: Path, other: object, named: str) -> None:
    registered(Model()).save(tmp_path / "state", None)
    state, snapshot = registered(other), Snapshot(tmp_path / "state", NUMPY)
    state.load(snapshot, final=False)
    with pytest.raises(UserError, match=named):
        state.load(snapshot, final=True)


def test_a_model_file_is_no_state_file(tmp_path: Path) -> None:
    registered(Model()).save(tmp_path / "state", None)
    export_model(tmp_path / "state", tmp_path / "model")
    assert load_file(tmp_path / "model") == {}
    with pytest.raises(BadCheckpoint, match="not a script's state"):
        Snapshot(tmp_path / "model", NUMPY)


def test_the_objects_of_earlier_phases_are_not_kept_alive() -> None:
    model = Model()
    state, reference = registered(model), weakref.ref(model)
    state.register([model := Model()])
    gc.collect()
    assert reference() is None


def script(path: Path, host: str, *, joins: bool) -> dict[str, Any]:
    """Train and save, or else load. Return the script's variables."""
    model, unregistered, data = Model(), Model(), np.arange(4.0)
    options = argparse.Namespace(host=host, rate=1.0)
    count, flag, history, best, batch = 0, False, [0], None, data[:2]
    average, append = model.state_dict(), history.append
    state = registered(model)
    if joins:
        flag = True  # as if by code that opens the epoch
        state.load(snapshot := Snapshot(path, NUMPY), final=False)
        assert (count, "last" in locals()) == (0, True)
        state.load(snapshot, final=True)
    else:
        count, best, batch, last = count + 1, Meter(2.0), data[2:], 0.25
        model.weight += 1
        unregistered.weight += 2
        average["weight"] = model.weight / 2
        options.rate /= 2
        append(1)
        state.save(path, None)
    append(2)
    arrays = [model.weight, unregistered.weight, average["weight"], data, batch]
    shared = count, flag, history, best, last, options.rate, [one.tolist() for one in arrays]
    return {"shared": shared, "own": (host, options.host)}


def test_changed_variables_reach_a_joiner_and_the_others_stay_its_own(tmp_path: Path) -> None:
    donor = script(tmp_path / "state", "a", joins=False)
    assert script(tmp_path / "state", "b", joins=True) == {**donor, "own": ("b", "b")}


def test_an_object_that_only_the_loop_creates_is_refused(tmp_path: Path) -> None:
    def train(*, joins: bool) -> object:
        average = None
        state = registered(Meter())
        if joins:
            state.load(Snapshot(tmp_path / "state", NUMPY), final=True)
        average = Model()
        state.save(tmp_path / "state", None)
        return average

    train(joins=False)
    with pytest.raises(UserError, match=r"average is a Model .* create it before the loop"):
        train(joins=True)


def test_a_variable_that_grows_too_large_is_left_out_with_a_warning(tmp_path: Path) -> None:
    history: list[int] = []
    state = registered(Model())
    history += range(frames.MAX_ELEMENTS + 1)
    with pytest.warns(UserWarning, match="history has grown too large"):
        state.save(tmp_path / "state", None)
    assert (tmp_path / "state").stat().st_size < frames.MAX_ELEMENTS
