"""Evaluation ranges are summed in a fixed order."""

from __future__ import annotations

import random

from paramserver.scheduler.dispatch.evaluation import Evaluation
from paramserver.scheduler.state.records import MetricSums


def test_total_is_bit_identical_in_any_report_order() -> None:
    totals = set()
    for seed in range(20):
        rng = random.Random(seed)
        evaluation = Evaluation.create(1, "test", 7500)
        assigned = [span for span in iter(evaluation.next_range, None) if span is not None]
        assert [len(span) for span in assigned] == [1000] * 7 + [500]
        again = assigned.pop()
        evaluation.requeue(again)
        assert evaluation.next_range() == again
        assigned.append(again)
        rng.shuffle(assigned)
        for span in assigned:
            assert evaluation.remaining
            evaluation.record(
                span, MetricSums(len(span), {"loss": 0.1 * span.start + 1e-9, "accuracy": 1}), b""
            )
        assert not evaluation.remaining
        totals.add(tuple(evaluation.total().by_name.values()))
    assert len(totals) == 1
