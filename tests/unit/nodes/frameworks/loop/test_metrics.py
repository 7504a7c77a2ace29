"""No value that a script logs silently replaces another."""

import numpy as np
import pytest

from nodes.frameworks.loop.metrics import LoggedMetrics
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.scripts import new_script


def test_later_loops_over_a_batch_get_names_of_their_own() -> None:
    logged = LoggedMetrics()
    logged.add_pass(1, {"loss": 1, "hits": 2})
    logged.add_pass(2, {"loss": 3, "hits": 4, "new": 5})
    logged.add({"loss_2": 6})
    assert logged.pop() == {"loss": 1, "hits": 2, "loss_2_": 3, "hits_2": 4, "new": 5, "loss_2": 6}
    assert logged.pop() == {}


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
