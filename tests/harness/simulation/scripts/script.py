"""The script that the simulated workers execute. It calls its `Group` as the user's ``Run`` does.

Each collective has arrays of three kinds. Integer gradients depend on the script's state, and their
total is known exactly. Large and small floats reveal the order of the additions. Noise differs each
time that a part is computed, like dropout with an unseeded generator; the members add its total to
their state, and compare that state in the next collective. In some runs, each step also has a
compressed collective, whose total they compare in the same way. In some, it has one that mixes 16-bit
and float32 arrays, and whose totals the script overwrites if it owns them. In some, a
sum goes on in the background from one step to the next, and a boundary is passed only on request.

Some newcomers start with wrong weights, which they notice before their first step. If such a worker
ever became the source of a state, the final weights would show it.
"""

from __future__ import annotations

import json
import os
import time
import zlib
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

import numpy as np

from nodes.errors import NotAdmitted
from nodes.frameworks.loop.main_worker import fetch_together
from nodes.frameworks.member.interface import StepSummary, Total
from nodes.frameworks.member.member import ScriptMember
from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.config.spec.reduction import children
from paramserver.config.spec.rows import RowBlock, keys_of
from paramserver.scheduler.messages import Cursor, Place, Readiness
from paramserver.shard import STORAGE_TYPES, Elements, compress, decompress, round_into, widen
from paramserver.shard.reducer.messages import FloatType, Weighting
from paramserver_kernels.codec import Codec, CodecName
from tests.harness.simulation.scripts.scenario import EXAMPLES, MID_EPOCH, STEPS_PER_EPOCH
from tests.harness.simulation.scripts.threads import sleep, wait_for
from tests.harness.simulation.scripts.worker import WorkerProcess

if TYPE_CHECKING:
    from tests.harness.simulation.scripts.run import ScriptRun

LATEST_FILE = "latest.json"
"""The file that the main worker overwrites after each step, and at the script's end."""
STEP_FILE = "step-{}"
"""The file that the main worker creates in each step."""
SHARED_FILE = "shared-{}"
"""The file that the main worker creates before a step's barrier, and deletes before the next one."""
KEYS = np.sort(keys_of(np.arange(8)))
"""The rows of the sparse table. Each step adds 1 to all of them."""
MIXED_TYPES: tuple[FloatType, ...] = ("bfloat16", "float16", "bfloat16", "float32")
"""The types of the arrays in `Script._mixed`. The last array is noise."""
STREAMED_SIZE = 640


@dataclass(slots=True)
class State:
    """A script's state: a hash of all exact totals, one of all noise, and its last boundary.

    ``shared`` is the content of `LATEST_FILE` at the last barrier.
    """

    step: int = 0
    weights: int = 0
    noise: int = 0
    place: Place = "prepare"
    shared: str = ""


def sizes_of(seed: int, step: int) -> Iterator[tuple[int, int, int, int, int]]:
    """Yield the sizes of the integers, an unused array, floats, noise and a rare array."""
    rng = Random(seed * 1000 + step)
    for _ in range(rng.choice((1, 1, 2))):
        yield rng.choice((1, 7, 40)), rng.choice((0, 0, 30)), 5, rng.choice((1, 20)), 9


def integers(weights: int, examples: Span, size: int) -> Floats:
    """Return the exact gradient of some examples."""
    grid = np.arange(examples.start + 1, examples.stop + 1)[:, None] * np.arange(1, size + 1)
    return np.asarray(((grid + weights) % 251).sum(0), np.float32)


def floats(parts: Span) -> Floats:
    """Return the sum of some parts' floats, which is different in any other order."""
    if len(parts) == 1:
        return np.roll(np.array([1e8, 1, -1e8, 3, 0.1], np.float32), parts.start)
    left, right = children(parts)
    return floats(left) + floats(right)


def rounded(values: Floats, dtype: FloatType, factor: float | None = None) -> Elements:
    """Return the result of `round_into`."""
    out = np.empty(values.size, STORAGE_TYPES[dtype])
    round_into(out, values, factor)
    return out


def expected_weights(seed: int, steps: int) -> int:
    """Return the weights that one undisturbed process would reach."""
    weights = 0
    for step in range(steps):
        for sizes in sizes_of(seed, step):
            weights = zlib.crc32(integers(weights, Span(0, EXAMPLES), sizes[0]).tobytes(), weights)
    return weights


def export_model(state: Path, model: Path, *, has_rows: bool) -> None:
    """Write a safetensors file without tensors, whose metadata is the state."""
    header = json.dumps({"__metadata__": {"state": state.read_text()}}).encode()
    model.write_bytes(len(header).to_bytes(8, "little") + header)


class Script:
    """One execution of the script, on the main thread of ``worker``."""

    def __init__(self, run: ScriptRun, worker: WorkerProcess) -> None:
        assert worker.group is not None
        self._run = run
        self._worker = worker
        self._group = worker.group
        self._scenario = run.scenario
        self._random = run.loop.random
        self._fail = run.loop.violations.append
        self._state = State()
        self._has_setup = True
        self._drawn = 0
        self._sum: Callable[[], Total] | None = None
        self._stream_codec: CodecName | None = "int4" if self._scenario.seed % 3 else None
        self._wants_boundary = False
        self._members = set[str]()

    @property
    def _member(self) -> ScriptMember:
        assert self._worker.member is not None
        return self._worker.member

    def execute(self) -> None:
        """Run the script from its top to its end."""
        self._prepare()
        state = self._state
        while True:
            if state.place == "loop_end":
                self._close_epoch()
            if state.step == self._scenario.steps:
                break
            if state.place in ("prepare", "loop_end"):
                self._pass_boundary("epoch_start")
            self._step()
            if not (self._scenario.streams and self._streams_on()):
                self._pass_boundary("step" if state.step % STEPS_PER_EPOCH else "loop_end")
        self._run.triggers.maybe_hang(self._worker, "end")
        if self._is_main():
            self._run.triggers.at_end(self._worker)
            self._compute()
            self._write_latest(state.step + 1)
            self._run.ends += 1
        state.place = "step"  # a worker with this state skips the closing code

    def _prepare(self) -> None:
        """Join the run, and run the main worker's set-up before or after that."""
        group = self._group
        scenario = self._scenario
        if scenario.claims_main:
            if group.claim_main():
                self._run.invariants.on_grant(self._worker)
                self._run.triggers.in_setup(self._worker)
            self._set_up()
        self._run.triggers.maybe_hang(self._worker, "set-up")
        start = group.join(scenario.description())
        group.at_exit(self._save)
        group.report_length(scenario.steps, scenario.steps // STEPS_PER_EPOCH)
        if start is None:
            self._pass_boundary("prepare")
        if scenario.main_setup and not scenario.claims_main:
            self._set_up()
        if start is not None:
            self._load(self._get_ready(start))

    def _get_ready(self, file: Path) -> Path:
        """If ``file`` is only a preview, follow the members until they admit this worker."""
        joining = self._group.joining
        if joining is None:
            return file
        self._run.events["previews"] += 1
        route = self._scenario.route
        if route == "second_preview":
            file = joining.fetch_preview()
        self._seek(json.loads(file.read_text())["step"])
        readiness: Readiness = "step"
        if joining.must_wait_for_epoch or route == "epoch_start":
            readiness = "epoch_start"
        elif route == "falls_behind":
            self._run.expelled.add(self._worker.name)
            self._group.start_again("cannot catch up", waits_for_epoch=True)
        while True:
            cursor = joining.cursor
            if cursor is not None and cursor.batches > self._drawn:
                self._seek(cursor.batches)
            elif (state := joining.await_state(readiness, cursor)) is not None:
                return state

    def _seek(self, step: int) -> None:
        """Draw from the data, which has one batch for each step."""
        if step < self._drawn:
            self._fail(f"{self._worker.name} has drawn {self._drawn} batches before step {step}")
        while self._drawn < step:
            sleep(self._scenario.seek)
            self._drawn += 1
            self._group.report_seeking(True)
        self._group.report_seeking(False)

    def _set_up(self) -> None:
        self._group.require_main_setup()
        self._has_setup = self._group.is_main
        if self._has_setup:
            self._run.events["set-ups"] += 1
            self._compute()

    def _load(self, file: Path) -> None:
        self._state = State(**json.loads(file.read_text()))
        self._group.arrive()
        if self._state.shared:
            self._check_shared(self._state.shared)
        joined_at = self._worker.peer.join_status.joined_at
        self._run.events["resumes" if len(self._group.members) == 1 else "joins"] += 1
        if joined_at in self._scenario.spoiled and self._state.step < self._scenario.steps:
            self._state.weights ^= 1
            self._run.spoiled.append(self._worker)
            self._run.triggers.on_spoiled(self._worker)
        if len(self._group.members) == 1 and self._state.step % STEPS_PER_EPOCH:
            self._pass_boundary("step")
        self._seek(self._state.step)

    def _save(self, file: Path, *, preview: bool = False) -> None:
        self._run.triggers.maybe_hang(self._worker, "saving")
        state = State(step=self._state.step) if preview else self._state
        file.write_text(json.dumps(asdict(state)))

    def _is_main(self) -> bool:
        if self._scenario.uses_main:
            self._group.require_main_at_end()
            self._group.note_main_code()
        if not (self._scenario.uses_main and self._group.is_main):
            return False
        if not self._has_setup:
            self._fail(f"the main worker {self._worker.name} has skipped its set-up")
        return True

    def _write_latest(self, step: int) -> None:
        self._write(LATEST_FILE, json.dumps([*self._run.invariants.term_of(self._worker), step]))

    def _write(self, name: str, text: str) -> None:
        """Write a file, whose modification time comes from the simulated clock."""
        file = self._worker.locate(name)
        file.write_text(text)
        now = time.time_ns()
        os.utime(file, ns=(now, now))

    def _pass_boundary(self, place: Place) -> None:
        self._state.place = place
        is_last = self._state.step == self._scenario.steps
        members = set(self._group.members)
        if self._group.must_switch and place in MID_EPOCH and not is_last:
            self._run.events["switches"] += self._group.is_main
            self._group.switch()
        self._group.boundary(self._save, checkpoint=is_last, place=place)
        self._run.invariants.after_boundary(self._worker, place)
        is_urgent = self._scenario.switches_at_once and set(self._group.members) <= members
        if self._group.must_switch and place in MID_EPOCH and not is_last and is_urgent:
            self._run.events["immediate switches"] += self._group.is_main
            self._group.switch()
            self._group.boundary(self._save, place=place)
            self._run.invariants.after_boundary(self._worker, place)

    def _close_epoch(self) -> None:
        wait_for(self._run.before_closing(self._member))
        self._run.triggers.maybe_hang(self._worker, "validation")
        self._group.report_metrics({"val_f1": 0.5})
        self._group.report_epoch(self._state.step // STEPS_PER_EPOCH, {"loss": 1.0})
        if self._is_main():
            self._run.closed.add(self._state.step)

    def _compute(self, parts: float = 1) -> None:
        sleep(self._run.loop.running().work * parts * self._random.uniform(0.4, 0.5))

    def _step(self) -> None:
        group = self._group
        scenario = self._scenario
        step = self._state.step
        if self._run.triggers.rolls_back(self._member, step):
            group.roll_back("the simulation rolls back")
        self._run.triggers.before_step(self._worker, step)
        self._run.losses.before_step(self._worker, step)
        self._run.invariants.before_step(self._worker, step)
        if self._sum is not None:
            self._compute()  # the sum goes on meanwhile
            self._finish_sum()
        if scenario.spoiled:
            self._check_admission()
        if scenario.has_rows and (group.pull_rows(step, 0, KEYS, True) != step).any():
            self._fail(f"{self._worker.name} has read wrong rows in step {step}")
        if scenario.mixes_types:
            self._mixed()
        if scenario.codec is not None:
            self._compressed()
        for sizes in sizes_of(scenario.seed, step):
            self._collective(sizes)
        if step >= 2:
            self._run.triggers.maybe_hang(self._worker, "optimizer")
        if scenario.has_rows:
            group.push_rows(step, (RowBlock(KEYS, np.full((len(KEYS), 1), -1, np.float32)),))
        if self._is_main():
            self._write(STEP_FILE.format(step), "")
            self._write_latest(step)
        if scenario.has_barriers:
            self._barrier(step)
        group.report_step(StepSummary(step, EXAMPLES, {"loss": 1.0}, 0.1))
        self._state.step += 1
        group.report_cursor(Cursor([step + 1], step + 1))
        if group.has_step_barriers:
            barrier = group.begin("the end of a step", 1, ())
            while not isinstance(barrier.next(), Total):
                barrier.finish([b""], 0)
        group.confirm()

    def _streams_on(self) -> bool:
        """Follow `LocalSgd.end_step`: start the next sum, or return False for a boundary."""
        group = self._group
        state = self._state
        codec = self._stream_codec
        needs_boundary = self._wants_boundary or not state.step % STEPS_PER_EPOCH
        self._wants_boundary = False
        needs_boundary |= len(group.members) == 1 or not self._members.issuperset(group.members)
        self._members = set(group.members)
        if needs_boundary:
            self._exchange(None)  # stands for the merge, in which the workers agree on a new plan
            return False
        ones = np.ones(STREAMED_SIZE, np.float32)
        array = compress(Codec(codec), ones) if codec else ones
        note = json.dumps(group.wants_boundary(2)).encode()
        self._run.triggers.before_collective(self._worker, state.step)
        self._sum = group.start_sum("a stream", STREAMED_SIZE, codec, lambda: (array, note))
        return True

    def _finish_sum(self) -> None:
        """Check the sum in flight, and note if a worker has asked for a boundary.

        Each element counts the workers in it. A dead worker may be in some, but a survivor is in all.
        The total enters the state, so the next collective shows if the survivors' totals differ.
        """
        assert self._sum is not None
        if self._state.step % 2:
            self._exchange(None)  # any other collective waits for it too
        total = self._sum()
        self._sum = None
        self._run.triggers.after_collective(self._worker, [*total.workers])
        counts = np.empty(STREAMED_SIZE, np.float32)
        assert total.arrays[0] is not None
        decompress(self._stream_codec or "int4", total.arrays[0].view(np.uint8).data, counts)
        survivors = len(self._exchange(None))
        if not survivors <= counts.min() <= counts.max() <= len(self._group.members):
            self._fail(f"a streamed sum of {survivors} survivors counts {np.unique(counts)}")
        self._run.events["streamed sums"] += 1
        self._run.events["uneven streamed sums"] += bool(counts.min() < counts.max())
        self._state.noise = zlib.crc32(counts.tobytes(), self._state.noise)
        self._wants_boundary = any(map(json.loads, total.workers.values()))

    def _barrier(self, step: int) -> None:
        """Follow `MainWorker.barrier`, and check this worker's files unless the main one is lost."""
        note = None
        if self._is_main():
            self._write(SHARED_FILE.format(step), "")
            self._worker.locate(SHARED_FILE.format(step - 1)).unlink(missing_ok=True)
            note = [self._worker.locate(LATEST_FILE).read_text(), self._group.offer_files()]
        for latest, must_fetch in filter(None, self._exchange(note).values()):
            if must_fetch:
                fetch_together(self._group, self._exchange)
            self._state.shared = latest
            self._run.events["barriers"] += 1
            found = [self._worker.locate(SHARED_FILE.format(s)).exists() for s in (step - 1, step)]
            if self._check_shared(latest) and found != [False, True]:
                self._fail(f"{self._worker.name} has the files {found} after barrier {step}")

    def _check_shared(self, latest: str) -> bool:
        """Check that this worker's `LATEST_FILE` is no older than ``latest``; True if it is that."""
        file = self._worker.locate(LATEST_FILE)
        own = file.read_text() if file.exists() else "[]"
        if json.loads(own) < json.loads(latest):
            self._fail(f"{self._worker.name} reads {own} after a barrier that has shared {latest}")
        return own == latest

    def _exchange(self, value: object) -> dict[str, Any]:
        collective = self._group.begin("a barrier", 1, (), json.dumps(value).encode())
        while not isinstance(total := collective.next(), Total):
            collective.finish([b""], 0)
        return {name: json.loads(note) for name, note in total.workers.items()}

    def _check_admission(self) -> None:
        note = repr(self._state).encode()
        collective = self._group.begin(f"admission in step {self._state.step}", 1, (), note)
        while not isinstance(total := collective.next(), Total):
            collective.finish([b""], 0)
        if note != next(iter(total.workers.values())):
            raise NotAdmitted("the weights differ")

    def _collective(self, sizes: tuple[int, ...]) -> None:
        group = self._group
        state = self._state
        label = wait_for(self._run.before_collective(self._member, state))
        ends = [*accumulate(group.merged or [1] * group.microbatches, initial=0)]
        parts = len(ends) - 1
        note = repr(state).encode()
        edges = [EXAMPLES * end // ends[-1] for end in ends]
        own = group.share(parts)
        self._run.triggers.before_collective(self._worker, state.step)
        any_order = self._scenario.microbatches is None
        collective = group.begin(label, parts, sizes, note, any_order=any_order)
        while not isinstance(total := collective.next(), Total):
            examples = Span(edges[total.start], edges[total.stop])
            self._run.events["takeovers"] += total.start not in own
            half = (ends[total.stop] - ends[total.start]) / 2
            self._compute(half)
            collective.send(0, integers(state.weights, examples, sizes[0]))
            collective.send(3, np.full(sizes[3], self._random.random(), np.float32))
            self._compute(half)
            collective.send(2, floats(total))
            if total.stop == parts:
                collective.send(4, np.ones(sizes[4], np.float32))
            collective.finish(
                [b"%d" % i * 9 for i in range(total.start, total.stop)], len(examples)
            )
        exact, unused, ordered, noise, rare = total.arrays
        assert exact is not None and ordered is not None and noise is not None  # noqa: PT018
        checks = {
            "state": set(total.workers.values()) == {note},
            "gradient": np.array_equal(exact, integers(state.weights, Span(0, EXAMPLES), sizes[0])),
            "unused array": unused is None or not unused.any(),
            "order of additions": any_order or (ordered == floats(Span(0, parts))).all(),
            "rare array": rare is not None and (rare == 1).all(),
            "bytes": [*total.parts] == [b"%d" % i * 9 for i in range(parts)],
        }
        if wrong := [name for name, is_right in checks.items() if not is_right]:
            self._fail(f"wrong {wrong[0]} in step {state.step}: {total.workers}")
        state.weights = zlib.crc32(exact.tobytes(), state.weights)
        state.noise = zlib.crc32(noise.tobytes() + ordered.tobytes(), state.noise)
        self._run.triggers.after_collective(self._worker, [*total.workers])

    def _mixed(self) -> None:
        """Add arrays of `MIXED_TYPES` that become ready in any order. Part i has the weight i + 1."""
        state = self._state
        parts = self._group.microbatches
        size = 15 if state.step % 4 == 3 else 150
        factor = 7 / sum(range(parts + 1))
        expected = [
            rounded(integers(index, Span(0, parts), size), dtype, factor)
            for index, dtype in enumerate(MIXED_TYPES[:-1])
        ]
        self._run.triggers.lose_one_total(self._worker, state.step)
        label = f"mixed step {state.step}"
        collective = self._group.begin(label, parts, [size] * len(MIXED_TYPES), dtypes=MIXED_TYPES)
        while not isinstance(total := collective.next(), Total):
            if len(total) < parts:
                weights = [part + 1.0 for part in range(total.start, total.stop)]
                collective.weigh(Weighting(7.0, weights))
            for index, dtype in self._random.sample([*enumerate(MIXED_TYPES)], len(MIXED_TYPES)):
                self._compute(len(total) / 8)
                array = integers(index, total, size)
                if dtype == "float32":
                    array += self._random.random()
                elif len(total) == parts:
                    array = expected[index].copy()
                elif len(total) == 1 and self._random.random() < 0.8:
                    array = rounded(array, dtype)  # which loses nothing
                collective.send(index, array)
            collective.finish([b""] * len(total), 0)
        self._run.events["large totals"] += len(total.workers) > 1 and not total.is_borrowed
        for index, summed in enumerate(total.arrays):
            assert summed is not None
            if index < len(expected) and summed.tobytes() != expected[index].tobytes():
                self._fail(f"wrong {MIXED_TYPES[index]} total in step {state.step}")
            state.noise = zlib.crc32(summed.tobytes(), state.noise)
            if not total.is_borrowed:
                summed.fill(0)  # as when a script clips its gradients
        self._run.triggers.after_collective(self._worker, [*total.workers])

    def _compressed(self) -> None:
        """Add noisy ones. In every third step, they are huge instead, and one is infinite."""
        state = self._state
        parts = self._group.microbatches
        overflows = state.step % 3 == 1
        statistics = np.arange(1000, 1090, dtype=np.float32)
        dtype: FloatType = "bfloat16" if self._scenario.mixes_types else "float32"
        self._run.triggers.before_collective(self._worker, state.step)
        collective = self._group.begin(
            f"compressed step {state.step}",
            parts,
            (800, 90),
            stream="ones",
            dtypes=(dtype, "float32"),
            exact=1,
        )
        while not isinstance(total := collective.next(), Total):
            self._compute(len(total) / 2)
            values = np.linspace(0.99, self._random.uniform(1, 1.01), 800, dtype=np.float32)
            values *= len(total) * (1e6 if overflows else 1)
            values[0] = np.inf if overflows and total.start == 0 else values[0]
            collective.send(0, rounded(values, dtype))
            collective.send(1, statistics * len(total))
            collective.finish([b""] * len(total), 0)
        summed, exact = total.arrays
        if exact is None or not np.array_equal(exact, statistics * parts):
            self._fail(f"an exact array was compressed in step {state.step}")
        assert summed is not None
        summed = widen(summed)
        error = np.abs(summed / parts - 1).max()
        limit = 100 if self._scenario.codec == "top_k" else 0.5
        if not (summed[0] == np.inf if overflows else 0 < error < limit):
            self._fail(f"a compressed total is off by {error} in step {state.step}")
        state.noise = zlib.crc32(summed.tobytes(), state.noise)
        self._run.triggers.after_collective(self._worker, [*total.workers])
