"""A streaming Hugging Face dataset gives the batches of a plain loop, also after a resume."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import datasets
import pytest
import torch
from torch.utils.data import DataLoader

import paramserver.torch
from tests.harness.previews import results_of_newcomers
from tests.harness.scripts import SavingGroup, new_script

EPOCHS = 2


def stream(*, shuffle: bool) -> Any:
    rows = datasets.Dataset.from_dict({"id": range(60), "text": [str(i) for i in range(60)]})
    rows = rows.to_iterable_dataset(3).map(lambda row: {"id": 2 * row["id"]})
    return rows.shuffle(seed=0, buffer_size=8) if shuffle else rows


def script(shuffle: bool) -> list[Any]:
    rows = stream(shuffle=shuffle)
    seen = list[Any]()
    run = paramserver.torch.prepare(torch.nn.Linear(1, 1), seen, microbatches=2)
    for epoch in run.epochs(EPOCHS):
        rows.set_epoch(epoch)
        for batch in run.steps(DataLoader(rows, 7)):
            for part in batch:
                run.output([*zip(part["id"].tolist(), part["text"], strict=True)])
            seen += [row for output in batch.outputs for row in output]
    return seen


@pytest.mark.parametrize("shuffle", [False, True], ids=["by its state", "with a shuffle buffer"])
def test_a_stream_continues_where_it_was(shuffle: bool, tmp_path: Path) -> None:
    def execute(group: SavingGroup) -> list[Any]:
        with new_script(group):
            return script(shuffle)

    rows = stream(shuffle=shuffle)
    expected = []
    for epoch in range(EPOCHS):
        rows.set_epoch(epoch)
        expected += [(row["id"], row["text"]) for row in rows]
    group = SavingGroup(tmp_path)
    assert execute(group) == expected
    for state in group.saved[1::2]:
        assert execute(SavingGroup(start=state)) == expected


@pytest.mark.parametrize("shuffle", [False, True], ids=["by its state", "with a shuffle buffer"])
def test_a_newcomer_follows_a_stream_from_a_preview(shuffle: bool, tmp_path: Path) -> None:
    def execute(group: Any) -> list[Any]:
        with new_script(group):
            return script(shuffle)

    expected, results = results_of_newcomers(tmp_path, execute)
    assert results == [expected, expected]
