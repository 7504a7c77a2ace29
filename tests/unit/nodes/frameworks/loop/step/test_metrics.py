"""No value that a script logs silently replaces another."""

import numpy as np
import pytest

from nodes.frameworks.group import LocalGroup
from nodes.frameworks.loop.step.metrics import LoggedMetrics
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.scripts import new_script


def test_later_loops_over_a_batch_get_names_of_their_own() -> None:
    logged = LoggedMetrics()
    logged.add_pass(1, {"loss": 1, "hits": 2}, {"loss": 10, "hits": 20})
    logged.add_pass(2, {"loss": 3, "hits": 4, "new": 5}, {"loss": 30, "hits": 40, "new": 50})
    logged.add({"loss_2": 6})
    metrics, weights = logged.pop()
    assert metrics == {"loss": 1, "hits": 2, "loss_2_": 3, "hits_2": 4, "new": 5, "loss_2": 6}
    assert weights == {"loss": 10, "hits": 20, "loss_2_": 30, "hits_2": 40, "new": 50}
    assert logged.pop() == ({}, {})


def test_the_mean_of_an_epoch_respects_the_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    epochs: dict[int, dict[str, float]] = {}
    group = LocalGroup()
    monkeypatch.setattr(group, "report_epoch", epochs.__setitem__)
    with new_script(group):
        run = NumpyRun(Model(1))
        for _ in run.epochs(1):
            for batch in run.steps([np.ones((4, 1), np.float32)] * 2):
                for x in batch:
                    run.backward(1.0, x.mean(0))
                    run.log(recall=batch.index, weight=[1, 3][batch.index])
                    run.log(plain=batch.index)
                run.log(after=batch.index)
    assert epochs == {1: {"loss": 1.0, "recall": 0.75, "plain": 0.5, "after": 0.5}}


def test_a_replaced_value_is_named_once(caplog: pytest.LogCaptureFixture) -> None:
    with new_script():
        run = NumpyRun(Model(1))
        for epoch in run.epochs(2):
            for batch in run.steps([np.ones((4, 1), np.float32)] * 2):
                for x in batch:
                    run.backward(0.1, x.mean(0))
                    run.log(inner=1, outer=1)
                    run.log(inner=2)
                run.log(outer=2, loss=np.float32(batch.loss), self=run.step)
            run.log(between=1, loss=epoch)
            run.log(between=2)
    assert [message.split("'")[1:-1] for message in caplog.messages] == [
        ["inner"],
        ["outer"],
        ["between"],
    ]
