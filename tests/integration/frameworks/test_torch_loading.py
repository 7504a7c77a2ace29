"""A source over a ``DataLoader`` gives the batches of ``for batch in loader``, in parts."""

import random

import pytest
import torch
from torch.utils import data

from nodes.frameworks.data import Part, probes
from nodes.frameworks.state import Generators, decode, encode
from nodes.frameworks.torch.loading import open_source
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver.errors import UserError
from tests.integration.frameworks.torch_models import draw_seeded

GENERATORS = Generators(TORCH)
pytestmark = pytest.mark.filterwarnings(
    "ignore:This process .* is multi-threaded", "ignore:os.fork", "ignore:This DataLoader will"
)


def opened(loader):
    return open_source(loader, TORCH, GENERATORS, lambda index, count: [Part(0, 1, index)])


def rest(source, count=1000):
    """Load each batch in two parts, of which the second is not predicted."""
    batches = []
    while len(batches) < count and (examples := source.next()):
        parts = Part(1, examples.count, 5), Part(0, 1, len(batches))
        second, first = (examples.load(part).tolist() for part in parts)
        batches.append((first + second, torch.rand(1).item()))
    return batches


def epoch(loader):
    batches = rest(source := opened(loader))
    source.close()
    return batches


class Lazy:
    """A batch sampler that shuffles in place, counts its passes, and draws before each batch."""

    def __init__(self):
        self.order = list(range(20))
        self.passes = 0

    def __iter__(self):
        random.shuffle(self.order)
        self.passes += 1
        return (self.order[i : i + 2 + self.passes % 2 + torch.randint(2, ())] for i in range(6))


class Rows(data.IterableDataset):
    def __iter__(self):
        return iter(torch.randperm(20).tolist())


ROWS = list(range(20))
LOADERS = {
    "shuffled": lambda **more: data.DataLoader(ROWS, 3, shuffle=True, **more),
    "own generator": lambda **more: data.DataLoader(
        ROWS, 3, shuffle=True, generator=torch.Generator().manual_seed(1), **more
    ),
    "weighted": lambda **more: data.DataLoader(
        ROWS, 4, sampler=data.WeightedRandomSampler(torch.arange(20.0), 20), **more
    ),
    "batch sampler": lambda **more: data.DataLoader(ROWS, batch_sampler=Lazy(), **more),
    "iterable": lambda **more: data.DataLoader(Rows(), 4, **more),
}
CASES = [(name, {}) for name in LOADERS] + [
    ("batch sampler", {"num_workers": 2}),
    ("iterable", {"num_workers": 1}),
    ("own generator", {"num_workers": 1, "persistent_workers": True}),
]


@pytest.mark.parametrize(("name", "options"), CASES, ids=str)
def test_the_batches_are_those_of_a_plain_loop_also_after_a_restore(name, options):
    with GENERATORS.seeded(0):
        loader = LOADERS[name](**options | {"persistent_workers": False})
        plain = [
            [(batch.tolist(), torch.rand(1).item()) for batch in draw_seeded(loader)]
            for _ in range(3)
        ]
    with GENERATORS.seeded(0):
        loader = LOADERS[name](**options)
        assert epoch(loader) == plain[0]
        source = opened(loader)
        assert rest(source, 2) == plain[1][:2]
        state = encode(source.state(), TORCH)
        shared = GENERATORS.get()
        source.close()
    with GENERATORS.seeded(1):
        source = opened(loader := LOADERS[name](**options))
        list(source.seek(decode(state, TORCH)))
        GENERATORS.set(shared)
        assert rest(source) == plain[1][2:]
        source.close()
        assert epoch(loader) == plain[2]


class Noisy(data.Dataset):
    """Only a process that has run `initialize` can load an example."""

    def __init__(self, label=0, rng=random):
        self.label = label
        self.rng = rng

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return self.rng.random() if self.rng else random.random(), self.label + self.opened


def initialize(_):
    data.get_worker_info().dataset.opened = 0


def noisy(label=0, rng=None, **options):
    return data.DataLoader(
        Noisy(label, rng), 4, num_workers=1, worker_init_fn=initialize, **options
    )


def first(loader, use):
    result = use((source := opened(loader)).next())
    source.close()
    return result


def test_a_microbatch_depends_only_on_its_seed():
    def load(examples):
        return [examples.load(Part(0, 2, seed))[0].tolist() for seed in (1, 2, 1)]

    local = data.DataLoader(Noisy(rng=None), 4)
    local.dataset.opened = 0
    a, b, c = first(noisy(), load)
    assert a == c != b
    assert first(local, load) == [a, b, c]


@pytest.mark.parametrize("options", [{}, {"num_workers": 1}, {"collate_fn": lambda rows: rows[0]}])
def test_a_microbatch_that_was_changed_in_place_is_loaded_afresh(options):
    def load(examples):
        return [examples.load(Part(0, 1, 0)).pop("x").div_(2).item() for _ in range(3)]

    assert first(data.DataLoader([{"x": torch.ones(1)}], **options), load) == [0.5] * 3


@pytest.mark.parametrize("persistent", [False, True])
def test_a_changed_dataset_is_seen_unless_the_processes_persist(persistent):
    loader = noisy(persistent_workers=persistent)
    seen = []
    for loader.dataset.label in (1, 2):
        seen.append(first(loader, lambda examples: examples.load(Part(0, 1, 0))[1].item()))
    assert seen == [1, 1 if persistent else 2]


def test_a_probe_sees_other_labels_but_not_a_private_generator(caplog):
    probes._warn_once.cache_clear()
    a, b, c = (
        first(noisy(label, random.Random(i)), lambda examples: examples.probe(0))
        for i, label in enumerate([0, 0, 1])
    )
    assert a.matches(b)
    assert not a.matches(c)
    assert caplog.text.count("not be reproducible") == 1


def test_a_restore_compares_the_collated_content():
    (source := opened(data.DataLoader(ROWS, 4))).next()
    other = data.DataLoader(ROWS, 4, collate_fn=lambda rows: -torch.tensor(rows))
    with pytest.raises(UserError, match="other batches"):
        list(opened(other).seek(source.state()))


def test_an_error_is_raised_for_its_own_microbatch():
    source = opened(data.DataLoader(ROWS, batch_sampler=[[0], [99], [2]], num_workers=1))
    batches = [source.next() for _ in range(3)]
    assert [batches[i].load(Part(0, 1, i)).item() for i in (0, 2)] == [0, 2]
    with pytest.raises(IndexError):
        batches[1].load(Part(0, 1, 1))
    source.close()


def test_wrappers_that_defeat_the_run_are_refused():
    with pytest.raises(UserError, match="DistributedSampler"):
        opened(data.DataLoader(ROWS, sampler=data.DistributedSampler(ROWS, 2, 0)))
    with pytest.raises(UserError, match=r"tqdm\(run.steps"):
        opened(pytest.importorskip("tqdm").tqdm(data.DataLoader(ROWS), disable=True))
