"""Evaluation in ranges, whose results are added up in one order."""

from __future__ import annotations

import random

from paramserver.scheduler.evaluation import Evaluation
from paramserver.scheduler.state import MetricSums


def test_the_sum_is_the_same_bits_in_whatever_order_ranges_come() -> None:
    totals = set()
    for seed in range(20):
        chance = random.Random(seed)
        evaluation = Evaluation.create(1, "test", 7500)
        lent = [span for span in iter(evaluation.next_range, None) if span is not None]
        assert [len(span) for span in lent] == [1000] * 7 + [500]
        again = lent.pop()
        evaluation.requeue(again)
        assert evaluation.next_range() == again
        lent.append(again)
        chance.shuffle(lent)
        for span in lent:
            assert evaluation.remaining
            evaluation.record(
                span, MetricSums(len(span), {"loss": 0.1 * span.start + 1e-9, "accuracy": 1}), b""
            )
        assert not evaluation.remaining
        totals.add(tuple(evaluation.total().by_name.values()))
    assert len(totals) == 1
