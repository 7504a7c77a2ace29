"""Those who read an asynchronous run's current weights first wait for a recent cluster map."""

from __future__ import annotations

from unittest import mock

import pytest

from paramserver.errors import NotReady
from paramserver.scheduler.messages import BestWeights
from paramserver.training.driver.table_saver import TableSaver
from paramserver.worker.loop import RunWorker

CHAIN_VERSION = 7


async def test_evaluation_does_not_pull_with_an_old_map() -> None:
    worker = mock.AsyncMock()
    worker._wait_for_permit = lambda step: RunWorker._wait_for_permit(worker, step)
    worker.reporter.wait_for_pull_permit.return_value = CHAIN_VERSION
    wait = worker.table.router.wait_for_chain_version
    wait.side_effect = NotReady("the map is old")
    with pytest.raises(NotReady):
        await RunWorker._evaluate(worker, mock.Mock(step=None))
    wait.assert_awaited_once_with(CHAIN_VERSION)
    worker._prefetcher.pull_latest.assert_not_called()


async def test_best_model_is_not_pulled_with_an_old_map() -> None:
    saver = mock.AsyncMock()
    wait = saver._router.wait_for_chain_version
    wait.side_effect = NotReady("the map is old")
    best = BestWeights(1, None, {"epoch": 1, "steps": 1, "metrics": {}}, CHAIN_VERSION)
    with pytest.raises(NotReady):
        await TableSaver.save_best(saver, best)
    wait.assert_awaited_once_with(CHAIN_VERSION)
    saver._download_best.assert_not_called()
