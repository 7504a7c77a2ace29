"""Groups the blobs of many files into *packs*, which are the files of a stored run.

Each stored file costs a request and a synced write, which 20,000 small files could not afford. A pack
is the concatenation of consecutive blobs. The list of files determines the packs.

Whether a blob begins a pack depends on its file's path and on its own size, and not on the sizes of
all earlier files. Editing ``train.py`` therefore changes only the packs next to it, and the host
already has the others. A pack is named after the place of its first blob, so a growing log stays in
one stored file, of which only the new tail is sent.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Container, Mapping
from pathlib import Path

from nodes.frameworks.project.manifest import BLOB_BYTES, FileVersion, Pack, blob_sizes
from nodes.frameworks.project.store import BlobStore
from paramserver.base import content_hash
from paramserver.files.messages import BlobRange

PACK_BYTES = 256 << 10
"""The mean size of a pack of small blobs. A larger blob has a pack to itself."""


def plan_packs(files: Mapping[str, FileVersion | None], prefix: str) -> dict[str, Pack]:
    """Return the packs that hold ``files``, by their names, which start with ``prefix``."""
    packs: dict[str, Pack] = {}
    pack: Pack = []
    room = 0
    for path in sorted(files):
        for index, (digest, size) in enumerate(blob_sizes([files[path]]).items()):
            place = content_hash(os.fsencode(f"{path} {index}"))[:32]
            if size > room or int(place, 16) % PACK_BYTES < size:
                pack = []
                packs[prefix + place] = pack
                room = BLOB_BYTES if size < PACK_BYTES else size
            pack.append((digest, size))
            room -= size
    return packs


def join_pack(pack: Pack, read: Callable[[str], bytes]) -> bytes:
    """Return a pack's content; ``read`` returns a blob, given its digest."""
    return b"".join(read(digest) for digest, _ in pack)


def unpack(
    packs: Mapping[str, Pack],
    read: Callable[[str], bytes],
    wanted: Container[str],
    keep: Callable[[memoryview], object],
) -> None:
    """Pass the ``wanted`` blobs to ``keep``; ``read`` returns a pack's content, given its name."""
    for name, pack in packs.items():
        if any(digest in wanted for digest, _ in pack):
            content = memoryview(read(name))
            for digest, size in pack:
                if digest in wanted:
                    keep(content[:size])
                content = content[size:]


class PackedStore(BlobStore):
    """A store in which a blob is either *loose*, in a file of its own, or in one of ``packs``.

    As in git, a blob is read straight from its pack, so that a host need not keep both.
    """

    def __init__(
        self,
        directory: Path,
        packs: Mapping[str, Pack],
        on_progress: Callable[[int], None] = lambda _: None,
    ) -> None:
        super().__init__(directory, on_progress)
        self._places: dict[str, BlobRange] = {}
        self._pack_sizes: dict[str, int] = {}
        for pack, blobs in packs.items():
            offset = 0
            for digest, size in blobs:
                self._places[digest] = BlobRange(pack, offset, size)
                offset += size
            self._pack_sizes[pack] = offset

    def needed_for(self, sizes: Mapping[str, int]) -> dict[str, int]:
        """Return the packs and the loose blobs that must be added before these blobs can be read."""
        needed = {}
        for digest, size in self.missing(sizes).items():
            file = self._places[digest].digest if digest in self._places else digest
            needed[file] = self._pack_sizes.get(file, size)
        return self.missing(needed)

    def read(self, digest: str) -> bytes:
        """Return a blob, or raise `BlobUnavailable`. A damaged blob is deleted, with its whole pack."""
        if digest in self._places:
            pack, offset, size = self._places[digest]
            with contextlib.suppress(OSError), open(self.path(pack), "rb", buffering=0) as file:
                content = os.pread(file.fileno(), size, offset)
                if content_hash(content) == digest:
                    return content
                os.unlink(self.path(pack))
        return super().read(digest)
