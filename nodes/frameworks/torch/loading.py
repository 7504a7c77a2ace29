"""Loads only this worker's microbatches from a ``DataLoader`` over a map-style dataset.

Every worker iterates over the loader's batch sampler, which is cheap. An inner ``DataLoader`` with the
script's settings then loads and collates the indices of each microbatch. It seeds the global generators
first, so a microbatch is the same whichever worker or process loads it.
"""

from __future__ import annotations

import warnings
import weakref
from collections import deque
from collections.abc import Generator, Iterator
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate, get_worker_info

from nodes.frameworks import data
from nodes.frameworks.data import BatchSource, BatchSummary, Part, Predict, StepExamples
from nodes.frameworks.state import Framework, Generators
from nodes.frameworks.torch import internals

PROBED_EXAMPLES = 32
"""The number of examples that are loaded again to detect randomness, by repeating a small batch."""

_Request = tuple["_Indices", Part, int]
"""A batch, the part of it to load, and how often to load that part."""


def open_source(
    loader: Any, framework: Framework, generators: Generators, predict: Predict
) -> BatchSource:
    """Begin a pass over a ``DataLoader`` or any other iterable; see `data.open_source`."""
    plain = getattr(type(loader), "__iter__", None) is DataLoader.__iter__
    if not plain or isinstance(loader.dataset, IterableDataset) or loader.batch_sampler is None:
        return data.open_source(loader, framework, generators, predict)
    data.check_data(loader)
    return _Sampled(loader, framework, generators, predict)


class _Microbatches:
    """A dataset that loads the microbatch ``(indices, part, count)`` as often as ``count`` says."""

    def __init__(self, loader: Any, generators: Generators) -> None:
        self.dataset = loader.dataset
        self._collate = loader.collate_fn
        self._generators = generators

    def __getitem__(self, key: tuple[Any, Part, int]) -> list[Any]:
        return [self._load(*key[:2]) for _ in range(key[2])]

    def _load(self, indices: Any, part: Part) -> Any:
        with self._generators.seeded(part.seed):
            if getattr(self.dataset, "__getitems__", None):
                if part.lead:  # its result may be collated already, and cannot be cut
                    self.dataset.__getitems__(indices[: part.lead])
                return self._collate(self.dataset.__getitems__(indices[part.lead :]))
            return self._collate([self.dataset[index] for index in indices][part.lead :])


def _identity(batch: Any) -> Any:
    return batch


def _initialize_worker(user_function: Any, worker: int) -> None:
    info: Any = get_worker_info()
    object.__setattr__(info, "dataset", info.dataset.dataset)  # the script expects its own dataset
    if user_function is not None:
        user_function(worker)


def _keys(wanted: deque[_Request], sent: deque[_Request | None]) -> Iterator[tuple[Any, Part, int]]:
    """Act as the inner loader's sampler: move each request from ``wanted`` to ``sent``; yield its key.

    A sampler cannot pause, so it yields a key that loads nothing while there is no request.
    """
    while True:
        request = wanted.popleft() if wanted else None
        sent.append(request)
        if request is None:
            yield (), Part(0, 0, 0), 0
        else:
            batch, part, times = request
            with_lead = part._replace(start=part.start - part.lead)
            yield with_lead.take(batch.indices), part, times


class _Prefetcher:
    """Loads microbatches in any order, and is fast if that order was predicted.

    Args:
        loader: The script's loader.
        generators: The global generators.
        base: The generator from which the processes' base seed is drawn.
    """

    def __init__(self, loader: Any, generators: Generators, base: torch.Generator) -> None:
        self._wanted: deque[_Request] = deque()
        self._sent: deque[_Request | None] = deque()
        self._ready: dict[_Request | None, Any] = {}
        with warnings.catch_warnings():  # the script's own loader has given this warning
            warnings.filterwarnings("ignore", "This DataLoader will create")
            inner: Any = DataLoader(
                _Microbatches(loader, generators),
                batch_size=None,
                sampler=_keys(self._wanted, self._sent),
                num_workers=loader.num_workers,
                collate_fn=_identity,
                pin_memory=loader.pin_memory,
                timeout=loader.timeout,
                worker_init_fn=partial(_initialize_worker, loader.worker_init_fn),
                multiprocessing_context=loader.multiprocessing_context,
                generator=base,
                prefetch_factor=loader.prefetch_factor,
            )
            self._iterator = iter(inner)

    def load(self, request: _Request, predicted: list[_Request]) -> Any:
        """Return the microbatches for ``request``, and prefetch the ``predicted`` ones."""
        keep = dict.fromkeys([request, *predicted])
        self._ready = {key: value for key, value in self._ready.items() if key in keep}
        self._wanted.clear()
        self._wanted.extend(key for key in keep if key not in self._ready and key not in self._sent)
        while request not in self._ready:
            outstanding = len(self._sent)
            try:
                result = next(self._iterator)
            except Exception as error:
                if len(self._sent) == outstanding:
                    raise  # no key was sent in place of the result, so a process has failed
                result = error  # the script may never ask for this microbatch
            self._ready[self._sent.popleft()] = result
        result = self._ready.pop(request)
        if isinstance(result, Exception):
            raise result
        return result

    def close(self) -> None:
        internals.stop_loader_processes(self._iterator)


_persistent: weakref.WeakKeyDictionary[Any, _Prefetcher] = weakref.WeakKeyDictionary()
"""The processes of each loader with ``persistent_workers``. They keep their copy of the dataset."""
_probes: weakref.WeakKeyDictionary[Any, BatchSummary] = weakref.WeakKeyDictionary()
"""The last probe of each loader, which tells whether its dataset has a generator of its own."""


class _Indices:
    """A batch that the sampler has drawn, and a link to the next one; see `StepExamples`.

    Attributes:
        loaded: The parts that have been loaded, each with its microbatch if that is kept.
        is_repeated: True if a part has been asked for twice.
    """

    obstacle = ""

    def __init__(self, source: _Sampled, number: int, indices: Any, framework: Framework) -> None:
        self._source = weakref.proxy(source)
        self.number = number
        self.indices = list(indices)  # a sampler may reuse its list
        self.count = len(self.indices)
        self.checksum = data.summarize(self.indices, framework).checksum or 0
        self.following: _Indices | None = None
        self.loaded: dict[Part, Any] = {}
        self.is_repeated = False
        self._framework = framework

    def load(self, part: Part) -> Any:
        source = self._source
        self.is_repeated |= part in self.loaded
        source.keeps |= self.is_repeated
        if (microbatch := self.loaded.get(part)) is None:
            microbatch = source.load((self, part, 1))[0]
        self.loaded[part] = microbatch if source.keeps else None
        return data.copy_batch(microbatch, self._framework) if source.keeps else microbatch

    def probe(self, seed: int) -> BatchSummary:
        probe: BatchSummary = self._source.probe(self, seed)
        return probe


class _Sampled(BatchSource):
    """One pass over a ``DataLoader`` with a batch sampler.

    Attributes:
        keeps: True if the script gets copies of the microbatches. That is so while it asks for them
            twice, as a GAN does, or if a microbatch may contain the dataset's own objects.
    """

    def __init__(
        self, loader: Any, framework: Framework, generators: Generators, predict: Predict
    ) -> None:
        super().__init__(loader, framework, generators)
        self._predict = predict
        self._stateful = None
        self._depth = loader.num_workers * (loader.prefetch_factor or 0)
        self._prefetcher = _persistent.get(loader)
        self._last: _Indices | None = None
        self._always_keeps = not loader.num_workers and loader.collate_fn is not default_collate
        self.keeps = self._always_keeps

    def state(self) -> Any:
        position = super().state()
        probe = None if self._last is None else self._last.probe(0)
        return position, probe

    def seek(self, tree: Any) -> Generator[None]:
        position, probe = tree
        yield from super().seek(position)
        if self._last is not None and not self._last.probe(0).matches(probe):
            raise self._mismatch(self.drawn)

    def close(self) -> None:
        super().close()
        if self._prefetcher is not None and not self.data.persistent_workers:
            self._prefetcher.close()

    def load(self, request: _Request) -> Any:
        """Return a request's microbatches, and prefetch those that will likely follow."""
        assert self._prefetcher is not None
        batch: _Indices | None = request[0]
        predicted: list[_Request] = []
        batches = 0
        while batch is not None and self._depth and batches <= self._depth:
            parts = self._predict(batch.number, batch.count)
            predicted += [(batch, part, 1) for part in parts if part not in batch.loaded]
            if parts:
                batches += 1
            batch = batch.following
        return self._prefetcher.load(request, predicted)

    def probe(self, batch: _Indices, seed: int) -> BatchSummary:
        """Load a batch several times with one seed, and return a summary of what stays the same.

        All loads happen in one process, so that a dataset's own generator shows as a difference.
        """
        times = 1 + -(-PROBED_EXAMPLES // max(batch.count, 1))
        loaded = self.load((batch, Part(0, batch.count, seed), times))
        probes = [data.summarize(one, self._framework) for one in loaded]
        _probes[self.data] = data.probe_repeated(probes, _probes.get(self.data, probes[0]))
        return _probes[self.data]

    def _identify(self, examples: StepExamples) -> BatchSummary:
        return BatchSummary(examples.checksum, None)

    def _open(self) -> Iterator[StepExamples]:
        """Use the sampler and the generators in the same order as PyTorch's iterators do.

        Unlike there, persistent processes draw a base seed in every pass. Otherwise the order of the
        examples would depend on the pass in which this worker has joined.
        """
        loader = self.data
        generator = loader.generator or torch.default_generator
        sampler = iter(loader.batch_sampler)
        base = torch.Generator(generator.device).set_state(generator.get_state())
        torch.empty((), dtype=torch.int64).random_(generator=generator)
        if loader.num_workers:
            sampler = iter(loader.batch_sampler)
        if self._prefetcher is None:
            self._prefetcher = _Prefetcher(loader, self._generators, base)
            if loader.persistent_workers:
                _persistent[loader] = self._prefetcher
        drawn = (_Indices(self, *one, self._framework) for one in enumerate(sampler))
        ahead: deque[_Indices] = deque()
        newest = None
        while True:
            for batch in islice(drawn, self._depth + 1 - len(ahead)):
                if newest is not None:
                    newest.following = batch
                newest = batch
                ahead.append(batch)
            if not ahead:
                return
            self.keeps = self._always_keeps or bool(self._last and self._last.is_repeated)
            self._last = ahead.popleft()
            yield self._last
