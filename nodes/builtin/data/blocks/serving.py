"""The files of a prepared dataset, as a driver offers them to its workers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from nodes.builtin.data.blocks.store import BlockStore


class BlockFiles(Mapping[str, Path]):
    """Maps the content hash of the manifest and of each block to its file.

    A lookup verifies the file, and repairs it if it is damaged.
    """

    def __init__(self, store: BlockStore) -> None:
        self._store = store

    def __getitem__(self, digest: str) -> Path:
        if digest not in self._store:
            raise KeyError(digest)
        self._store.read(digest)
        return self._store.path(digest)

    def __iter__(self) -> Iterator[str]:
        blocks = [block.hash for block in self._store.manifest.blocks]
        return iter(dict.fromkeys([self._store.digest, *blocks]))

    def __len__(self) -> int:
        return sum(1 for _ in self)
