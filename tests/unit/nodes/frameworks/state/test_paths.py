"""Absolute paths in a state that moves between working copies."""

from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from nodes.frameworks.data.probes import summarize
from nodes.frameworks.state import NUMPY, copy_location, decode, encode
from nodes.frameworks.state.trees import Packer


def working_in(root: str) -> Any:
    return mock.patch.dict(vars(copy_location), root=root, project="/project")


def state(root: str) -> list[object]:
    best = f"{root}/project/best.ckpt"
    return [best, Path(best), f"file://{best}", {best: 0.5}, "/data/of/the/host"]


@pytest.mark.parametrize("root", ["/second", ""])
def test_paths_lead_into_the_receivers_copy_and_compare_equal(root: str) -> None:
    packer = Packer(NUMPY, mock.Mock())
    with working_in("/first"):
        data = encode(state("/first"), NUMPY)
        leaves = list(packer.leaves(state("/first"), ""))
        probe = summarize(state("/first"), NUMPY)
    with working_in(root):
        assert decode(data, NUMPY) == state(root)
        assert list(packer.leaves(state(root), "")) == leaves
        assert summarize(state(root), NUMPY) == probe


def test_a_path_from_a_run_in_place_gets_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    data = encode(state(""), NUMPY)
    with working_in("/first"):
        assert decode(data, NUMPY) == state("")
    assert caplog.text.count("not returned") == 1
