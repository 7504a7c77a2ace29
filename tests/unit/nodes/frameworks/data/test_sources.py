"""A restored source continues with the batches that the original draws, or is refused."""

import itertools
import random

import numpy as np
import pytest

from nodes.frameworks.data import Part, open_source
from nodes.frameworks.state import NUMPY, Generators, decode, encode
from paramserver.errors import UserError

GENERATORS = Generators(NUMPY)


@pytest.fixture(autouse=True)
def _seeded(seed):
    with GENERATORS.seeded(seed):
        yield


def opened(data):
    return open_source(data, NUMPY, GENERATORS, lambda *_: ())


def take(source, count):
    """Draw batches, and use the shared generators between them as a script may."""
    batches = []
    while len(batches) < count and (examples := source.next()):
        batches.append(list(examples.load(Part(0, examples.count, 0))))
        random.random()
    return batches


def assert_resumes(source, fresh, after):
    take(source, after)
    state = encode(source.state(), NUMPY)
    shared = GENERATORS.get()
    expected = take(source, 20)
    GENERATORS.seed(99)
    before = GENERATORS.new_seeds()
    restored = opened(fresh)
    list(restored.seek(decode(state, NUMPY)))
    assert GENERATORS.new_seeds() == before
    GENERATORS.set(shared)
    assert take(restored, 20) == expected != []


class Shuffled:
    """A stream with a shuffle buffer, which remembers all earlier random numbers."""

    def __init__(self, rng=random):
        self.rng = rng

    def __iter__(self):
        buffer = list(range(5))
        for row in itertools.count(5):
            buffer.append(row)
            yield [buffer.pop(self.rng.randrange(5)), 0]


class Stream:
    """A stream that continues where it stopped, also in the next pass."""

    def __init__(self, buffer=0):
        self.position = 0
        self.reads = 0
        self._buffer = buffer

    def __iter__(self):
        buffer = []
        while True:
            self.position = self.position + 1
            self.reads = self.reads + 1
            buffer.append(np.array([self.position, random.random()]))
            if len(buffer) > self._buffer:
                yield buffer.pop(0)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def test_the_batches_do_not_depend_on_what_the_script_draws_between_them():
    quiet = opened(Shuffled())
    busy = opened(Shuffled())
    assert [quiet.next().load(Part(0, 2, 0)) for _ in range(30)] == take(busy, 30)
    assert take(opened(Shuffled()), 30) != take(opened(Shuffled()), 30)


@pytest.mark.parametrize("after", [0, 1, 7, 30])
def test_an_iterator_may_share_the_generators_with_the_script(after):
    assert_resumes(opened(Shuffled()), Shuffled(), after)


def test_the_datas_own_generator_is_carried_over_from_skipped_passes():
    data = Shuffled(random.Random(1))
    take(opened(data), 9)
    assert_resumes(opened(data), Shuffled(random.Random(1)), 4)


def test_a_state_dict_saves_reading_the_stream_again():
    data = Stream()
    fresh = Stream()
    take(opened(data), 9)
    assert_resumes(opened(data), fresh, 100)
    assert fresh.reads < 60


def test_a_state_dict_that_loses_a_buffer_is_not_trusted():
    assert_resumes(opened(Stream(buffer=3)), Stream(buffer=3), 40)


def test_an_iterator_continues_over_several_passes():
    iterator = iter(Shuffled())
    take(first := opened(iterator), 6)
    first.close()
    assert_resumes(opened(iterator), iter(Shuffled()), 3)


@pytest.mark.parametrize("other", [[[0.5], [2.0]], [[0.5]]])
def test_other_data_is_refused(other):
    take(source := opened([[0.5], [1.0], [3.0]]), 2)
    with pytest.raises(UserError, match="after batch 2 of the list"):
        list(opened(other).seek(source.state()))
