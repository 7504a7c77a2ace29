"""The files of a prepared dataset, as a driver offers them to its workers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from nodes.builtin.data.blocks.store import BlockStore


class BlockFiles(Mapping[str, Path]):
    """Maps the content hash of the manifest and of each block to its file.

    A lookup verifies the file, and repairs it if it is damaged.

    Attributes:
        stores: The datasets. A follow run replaces them while other threads look up files.
    """

    def __init__(self, *stores: BlockStore) -> None:
        self.stores = stores

    def __getitem__(self, digest: str) -> Path:
        for store in self.stores:
            if digest in store:
                store.read(digest)
                return store.path(digest)
        raise KeyError(digest)

    def __iter__(self) -> Iterator[str]:
        manifests = [store.digest for store in self.stores]
        blocks = [block.hash for store in self.stores for block in store.manifest.blocks]
        return iter(dict.fromkeys(manifests + blocks))

    def __len__(self) -> int:
        return sum(1 for _ in self)
