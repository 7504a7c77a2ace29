"""A model answers as one version of its file, whatever happens to that file and when."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

import paramserver
from nodes.builtin.inference.trained import TrainedModel, write_trained
from nodes.builtin.models.file import write_model
from nodes.builtin.models.warm_start import warm_start
from nodes.errors import ModelError
from paramserver.checkpoint import tensor_files
from paramserver.checkpoint.rows import add_rows
from paramserver.config.spec.rows import RowBlock
from paramserver.errors import NotReady
from tests.harness.sparse_models import deepfm
from tests.unit.nodes.builtin.inference.test_sparse_models import save

INPUTS = {"shop": ["a", "b"], "city": ["x", "z"]}


class Versions(NamedTuple):
    """A model that was loaded from its file, and two contents of that file with the same size."""

    model: TrainedModel
    old: bytes
    new: bytes

    def write(self, content: bytes) -> None:
        """Write in place and without truncating, as scp does."""
        with self.model.path.open("r+b") as file:
            file.write(content)
        os.utime(self.model.path, ns=(0, next(_TIMES)))  # a coarse clock might not have moved


_TIMES = count(1)


@pytest.fixture(params=[0, 1 << 20], ids=["mapped", "resident"])
def versions(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Versions:
    monkeypatch.setattr(tensor_files, "MAX_RESIDENT_BYTES", request.param)
    model = save(tmp_path, "shop,city,y\na,x,p\nb,z,q\n", deepfm(2))
    other = tmp_path / "other"
    write_model(other, model.weights + 1, model.model, model.schema, "")
    arrays = {name: rows.arrays for name, rows in model.rows.items()}
    add_rows(other, {name: RowBlock(keys, -values) for name, (keys, values) in arrays.items()})
    return Versions(model, model.path.read_bytes(), other.read_bytes())


def test_a_loaded_model_outlives_its_file(versions: Versions, tmp_path: Path) -> None:
    model = versions.model
    path = versions.model.path
    _, rows = warm_start(model.model, path, model.weights.copy(), model.schema)
    expected = model.predict(INPUTS)
    changes: list[Callable[[], object]] = [
        lambda: path.write_bytes(versions.new),
        lambda: path.write_bytes(b""),
        path.unlink,
    ]
    for change in changes:
        change()
        assert np.array_equal(model.predict(INPUTS), expected)
        assert all(np.array_equal(rows[n].arrays[1], model.rows[n].arrays[1]) for n in model.rows)
    write_trained(tmp_path / "again", model)
    assert (tmp_path / "again").read_bytes() == versions.old


@pytest.mark.parametrize("how", ["in place", "truncated", "renamed"])
def test_a_change_before_any_read_of_a_load_gives_one_model_or_an_error(
    versions: Versions, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = versions.model.path
    expected = versions.model.predict(INPUTS)
    read = os.preadv

    def read_and_disturb(*args: Any) -> int:
        if next(reads) == moment:
            if how == "renamed":
                path.with_name("next").write_bytes(versions.new)
                path.with_name("next").replace(path)
            elif how == "truncated":
                path.write_bytes(b"")
            else:
                versions.write(versions.new)
        return read(*args)

    monkeypatch.setattr(os, "preadv", read_and_disturb)
    reads = count()
    moment = -1
    paramserver.load(path)
    for moment in range(next(reads)):  # noqa: B007
        path.write_bytes(versions.old)
        reads = count()
        if how == "renamed":
            assert np.array_equal(paramserver.load(path).predict(INPUTS), expected)
        else:
            with pytest.raises(ModelError, match="was overwritten while it was read"):
                paramserver.load(path)


def test_a_partly_overwritten_file_is_refused(versions: Versions) -> None:
    """The writer has stalled, so the file does not change while it is loaded."""
    _, old, new = versions
    assert len(old) == len(new)
    for end in range(8 + int.from_bytes(new[:8], "little"), len(new), 4):
        versions.write(mixed := new[:end] + old[end:])
        with (
            contextlib.nullcontext() if mixed == new else pytest.raises(ModelError, match="corrupt")
        ):
            paramserver.load(versions.model.path)


def test_a_missing_temporary_directory_is_named_as_the_cause(
    versions: Versions, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    is_needed = not tensor_files.MAX_RESIDENT_BYTES
    with pytest.raises(NotReady, match="TMPDIR") if is_needed else contextlib.nullcontext():
        paramserver.load(versions.model.path)
