"""Loads the batches that a run assigns, with the settings of the script's ``DataLoader``."""

from __future__ import annotations

import contextlib
import warnings
from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import Any

import numpy.typing as npt
import torch
from torch.utils import data

from nodes.frameworks.description import DataInfo
from nodes.frameworks.worker.probes import probe_dataset
from nodes.frameworks.worker.sampling import Batch, Sampler, seed_python_and_numpy
from paramserver.errors import UserError

Key = tuple[list[int], int] | None
"""The dataset indices and the seed of a batch to load. None tells a loader process to load nothing."""


def seed_globally(seed: int, *, accelerator: bool = False) -> None:
    """Seed the global generators of Python, NumPy and PyTorch."""
    seed_python_and_numpy(seed)
    if accelerator:
        torch.manual_seed(seed)
    else:  # 100 times as fast
        torch.default_generator.manual_seed(seed)


class _Batches:
    """A dataset whose items are whole batches.

    Loading an item first seeds the random generators, so a batch is the same whichever process loads
    it.
    """

    def __init__(self, dataset: Any, collate: Any) -> None:
        self.dataset, self._collate = dataset, collate

    def __getitem__(self, key: Key) -> Any:
        if key is None:
            return None
        indices, seed = key
        seed_globally(seed)
        if getattr(self.dataset, "__getitems__", None):
            return self._collate(self.dataset.__getitems__(indices))
        return self._collate([self.dataset[index] for index in indices])


def _identity(batch: Any) -> Any:
    return batch


def _initialize_worker(user_function: Any, worker: int) -> None:
    info = data.get_worker_info()
    object.__setattr__(info, "dataset", info.dataset.dataset)  # the script expects its own dataset
    if user_function is not None:
        user_function(worker)


class BatchLoader:
    """Loads any requested batch of a ``DataLoader``'s dataset.

    If the loader has ``num_workers``, its processes prefetch the batches that are predicted to come
    next.

    Args:
        loader: The script's loader. Its sampler is replaced, and its other settings apply.
        what: The name by which error messages refer to the loader.
        training: False to visit every example in order, whatever the loader says.

    Attributes:
        info: The dataset and its batching.

    Raises:
        UserError: The loader does not visit each example of a map-style dataset once per epoch.
    """

    def __init__(self, loader: Any, what: str, *, training: bool) -> None:
        _check(loader, what)
        self._loader, dataset = loader, loader.dataset
        self._batches = _Batches(dataset, loader.collate_fn)
        self._iterator: Iterator[Any] | None = None
        self._predicted: Iterator[tuple[Batch, Key]] = iter(())
        self._queued: deque[Batch | None] = deque()

        def example(index: int) -> object:
            return _Batches(dataset, _identity)[[index], index]

        self.info = DataInfo(
            length=len(dataset),
            batch_size=loader.batch_size,
            shuffle=training and isinstance(loader.sampler, data.RandomSampler),
            drop_last=training and loader.drop_last,
        )
        if loader.num_workers:
            # The processes start now, so that they inherit neither a socket that the peer opens later
            # nor a file that probing the dataset opens.
            with warnings.catch_warnings():  # the script's own loader has given this warning
                warnings.filterwarnings("ignore", "This DataLoader will create")
                self._iterator = iter(self._prefetching_loader())
        # If worker_init_fn is what opens the data, this process cannot load examples to probe them.
        if loader.worker_init_fn is None or not loader.num_workers:
            probes = probe_dataset(len(dataset), example, _to_array)
            self.info = self.info.model_copy(update={"probes": probes})

    def _prefetching_loader(self) -> Any:
        loader = self._loader
        return data.DataLoader(
            self._batches,
            batch_size=None,
            sampler=self._keys(),
            num_workers=loader.num_workers,
            collate_fn=_identity,
            pin_memory=loader.pin_memory,
            timeout=loader.timeout,
            worker_init_fn=partial(_initialize_worker, loader.worker_init_fn),
            multiprocessing_context=loader.multiprocessing_context,
            generator=torch.Generator(),
            prefetch_factor=loader.prefetch_factor,
        )

    def _keys(self) -> Iterator[Key]:
        while True:
            batch, key = next(self._predicted, (None, None))
            self._queued.append(batch)
            yield key

    def load(self, sampler: Sampler, batch: Batch, following: Iterator[Batch]) -> Any:
        """Load and collate ``batch``.

        ``following`` yields the batches that later calls will likely request.
        """
        if self._iterator is None:
            return self._batches[sampler.indices(batch), batch.seed]
        if self._queued[0] != batch:
            self._predicted = (
                (one, (sampler.indices(one), one.seed)) for one in chain([batch], following)
            )
            for _ in range(len(self._queued)):
                self._queued.popleft()
                try:
                    next(self._iterator)
                except Exception:
                    if len(self._queued) < self._loader.num_workers * self._loader.prefetch_factor:
                        raise  # no batch was dispatched in its place, so a process has died
        self._queued.popleft()
        return next(self._iterator)

    def close(self) -> None:
        """Stop the data loader's worker processes."""
        iterator: Any = self._iterator
        self._iterator = None
        with contextlib.suppress(AttributeError):
            iterator._shutdown_workers()


def _check(loader: Any, what: str) -> None:
    if not isinstance(loader, data.DataLoader):
        raise UserError(
            f"{what} must be a torch.utils.data.DataLoader, not {type(loader).__name__}"
        )
    if type(loader).__iter__ is not data.DataLoader.__iter__:
        raise UserError(f"{what} overrides __iter__, which a run would bypass: use collate_fn")
    if isinstance(loader.dataset, data.IterableDataset):
        raise UserError(f"{what} has an IterableDataset: a run needs __len__ and __getitem__")
    if loader.batch_size is None:
        raise UserError(f"{what} needs a batch_size: a batch_sampler is not supported")
    sampler = loader.sampler
    if type(sampler) not in (data.RandomSampler, data.SequentialSampler):
        raise UserError(
            f"{what} has a {type(sampler).__name__}, but the run assigns the examples: use "
            "shuffle=True, and a Subset to select or repeat some"
        )
    if getattr(sampler, "replacement", False) or len(sampler) != len(loader.dataset):
        raise UserError(f"{what} must visit each example once: remove replacement and num_samples")
    if not len(loader.dataset):
        raise UserError(f"{what} has an empty dataset")


def _to_array(value: Any) -> npt.NDArray[Any] | None:
    if not isinstance(value, torch.Tensor):
        return None
    tensor = value.detach().cpu()
    if tensor.layout != torch.strided:
        tensor = tensor.to_sparse_coo().coalesce().values()
    array: npt.NDArray[Any] = (tensor.float() if tensor.is_floating_point() else tensor).numpy()
    return array
