"""The rows of a live model, against a dictionary."""

import numpy as np

from nodes.builtin.inference.serving.live_model import LiveRows, RowDiff
from paramserver.config.spec.rows import RowBlock, RowsSpec, coalesce
from paramserver.shard.rows.partition import stamp

SPEC = RowsSpec(dim=2, expire_after=3)
IDS = np.arange(60)
Table = dict[int, int]
"""The step that has last written each id, which is also the value of its weights."""


def records(table: Table) -> RowBlock:
    values = np.zeros((len(table), SPEC.width), np.float32)
    for row, step in zip(values, table.values(), strict=True):
        row[: SPEC.dim] = step
        stamp(row[np.newaxis], step)
    return coalesce(np.array([*table], np.int64), values)


def test_increments_deletions_expiry_and_rollbacks(rng: np.random.Generator) -> None:
    rows = LiveRows(SPEC)
    history: list[Table] = [{}]
    for _ in range(200):
        held = history[-1]
        if rng.random() < 0.2:
            del history[rng.integers(len(history)) + 1 :]
            diff = RowDiff(rows.store)
            diff.compare(rows.narrow(records(history[-1])))
            changes = diff.changes()
            assert len(changes[1].keys) == len(history[-1].items() - held.items())
        else:
            step = len(history)
            gone, *touched = rng.choice(IDS, 12, replace=False).tolist()
            written = dict.fromkeys(touched, step)
            deletion = records({gone: step})
            deletion.values[:, 0] = np.nan
            kept = {id_: at for id_, at in held.items() if id_ != gone and step - at < 3}
            history.append(kept | written)
            changes = [rows.narrow(records(written)), rows.narrow(deletion)]
        rows.update(changes, len(history) - 1)
        assert rows.lookup(IDS).tolist() == [[history[-1].get(id_, 0)] * 2 for id_ in IDS]
        assert IDS[rows.contains(IDS)].tolist() == sorted(history[-1])
        assert len(rows) == len(history[-1])


def test_ids_that_come_and_expire_reuse_their_memory() -> None:
    rows = LiveRows(SPEC)
    for step in range(1, 100):
        new = dict.fromkeys(range(10 * step, 10 * step + 10), step)
        rows.update([rows.narrow(records(new))], step)
    assert len(rows.store.keys()) <= 50
