"""A user's program that makes every kind of call of release 0.1's client, and checks the answers.

Its arguments are a cluster's address and the number of times that it has run on these tables.
"""

import contextlib
import sys

import numpy as np

import paramserver
from paramserver.errors import TableExists


def main(address: str, before: int) -> None:
    with paramserver.connect_sync(address, timeout=60) as client:
        sgd = paramserver.Optimizer(learning_rate=1.0)
        dense = client.create_table("dense", np.zeros(1 << 19), optimizer=sgd, exist_ok=True)
        dense.push(-np.ones(1 << 19))
        assert (dense.pull() == before + 1).all()

        steps = client.create_table(
            "steps", np.zeros(2), optimizer=sgd, microbatches=1, exist_ok=True
        )
        steps.push_microbatch(-np.ones(2), step=before, microbatch=0)
        assert (steps.pull() == before + 1).all()
        steps.checkpoint()

        policy = client.create_table("policy", np.zeros(2), versioned=True, exist_ok=True)
        held = policy.pull_version()
        assert (held.weights == before).all()
        number = policy.publish(held.weights + 1)
        assert policy.wait_for_version(newer_than=held.number, timeout=60).number == number

        rows = client.create_sparse_table("rows", dim=1, exist_ok=True)
        rows.push([-1], np.ones((1, 1)))
        rows.delete([-1])
        rows.set([before], np.full((1, 1), 7))
        assert sorted(key for ids, _ in rows.scan() for key in ids) == list(range(before + 1))
        assert rows.pull([0]) == 7

        client.create_table("scratch", np.zeros(1))
        with contextlib.suppress(TableExists):
            client.create_table("scratch", np.zeros(1))
            raise AssertionError("a table was created twice")
        client.drop_table("scratch")
        assert sorted(client.tables()) == ["dense", "policy", "rows", "steps"]


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
