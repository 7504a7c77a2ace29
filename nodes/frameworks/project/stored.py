"""A project in a stored run: its snapshot among the inputs, and its returned files among the outputs.

    data/PACK         the blobs of the snapshot; see `packs`
    returned/listing  the `FileChanges` that all main workers so far have made to that snapshot
    returned/PACK     the blobs of those files

The driver's host never decides what is written on the user's machine: see `receiver`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial

from nodes.frameworks.project.manifest import (
    FileChanges,
    FileVersion,
    ProjectManifest,
    blob_sizes,
)
from nodes.frameworks.project.packs import join_pack, plan_packs, unpack
from nodes.frameworks.project.snapshot import ProjectSnapshot
from nodes.frameworks.project.store import BlobStore
from nodes.run import DATA_PREFIX, InputFiles, StoredInputs
from paramserver.errors import BlobUnavailable
from paramserver.files import Cache
from paramserver.remote import RETURNED_PREFIX, CachedInput
from paramserver.remote.detached.messages import FilePart

MANIFEST_INPUT = "project.json"
LISTING = f"{RETURNED_PREFIX}listing"


def snapshot_files(snapshot: ProjectSnapshot) -> InputFiles:
    """Return the files to submit for a snapshot, which the caller must keep until they are read."""
    files: InputFiles = {MANIFEST_INPUT: snapshot.manifest.encode}
    for name, pack in plan_packs(snapshot.manifest.files, DATA_PREFIX).items():
        read = partial(join_pack, pack, snapshot.store.read)
        first, _ = pack[0]
        files[name] = (
            CachedInput(read, snapshot.store.directory / first) if len(pack) == 1 else read
        )
    return files


class StoredProject:
    """Restores a stored run's project for its driver, and records the returned files. This blocks.

    Attributes:
        snapshot: The submitted snapshot with the changes that earlier drivers have recorded. As after
            ``--resume``, every worker thus has those files before its script starts. Code stays as it
            was submitted.
        destination: This object, or None if the workers work ``in_place``.
        worker_options: The options that make a launched worker execute the snapshot.

    Raises:
        BlobUnavailable: A stored file is damaged.
        NotReady: The cache is not writable.
    """

    def __init__(self, inputs: StoredInputs, *, in_place: bool) -> None:
        self._writer = inputs.writer
        manifest = ProjectManifest.decode(inputs.read(MANIFEST_INPUT))
        self._submitted = manifest.files
        self._returned: dict[str, FileVersion | None] = {}
        if LISTING in self._writer.returned:
            self._returned = FileChanges.decode(self._read_returned(LISTING)).files
        self._packs = plan_packs(self._returned, RETURNED_PREFIX)
        changes = {
            path: one for path, one in self._returned.items() if not manifest.is_pinned(path)
        }
        files = {
            path: one for path, one in {**manifest.files, **changes}.items() if one is not None
        }
        cache = Cache.default()
        packs = plan_packs(manifest.files, DATA_PREFIX)
        # No pack is larger than a part, so its only part has its digest.
        parts = {name: inputs.files[name][0] for name in packs}
        shared = {parts[name].digest: pack for name, pack in packs.items() if len(pack) > 1}
        restored = {
            "files": files,
            "packs": shared,
            "returned": sorted({*manifest.returned, *changes}),
        }
        self.snapshot = ProjectSnapshot(
            manifest.model_copy(update=restored), cache, cache.run_entry
        )
        self.destination = None if in_place else self
        self.worker_options = self.snapshot.worker_options(in_place=in_place)
        with cache.writing():
            self._fill_cache(parts.values())

    def _fill_cache(self, parts: Collection[FilePart]) -> None:
        """Give the snapshot its submitted ``parts`` and its returned blobs, unless they are intact."""
        entry = self.snapshot.entry
        sizes = {part.digest: part.size for part in parts} | blob_sizes(self._returned.values())
        entry.discard_damaged(sizes)
        missing = entry.missing(sizes)
        for part in parts:
            if part.digest in missing:
                entry.add(self._writer.read(part))
        unpack(self._packs, self._read_returned, missing, entry.add)
        if missing:
            entry.trim()

    def _read_returned(self, name: str) -> bytes:
        return b"".join(map(self._writer.read, self._writer.returned[name]))

    def apply(self, files: Mapping[str, FileVersion | None], store: BlobStore) -> None:
        """Record written and deleted files durably; raises like `RunWriter.replace_returned`."""

        def read(digest: str) -> bytes:
            try:
                return store.read(digest)
            except BlobUnavailable:  # an earlier driver has recorded it
                return self.snapshot.store.read(digest)

        returned = {
            path: version
            for path, version in {**self._returned, **files}.items()
            if version is not None or path in self._submitted
        }
        if returned == self._returned:
            return
        packs = plan_packs(returned, RETURNED_PREFIX)
        contents: dict[str, Callable[[], bytes] | None] = dict.fromkeys(packs)
        for name, pack in packs.items():
            if pack != self._packs.get(name):
                contents[name] = partial(join_pack, pack, read)
        contents[LISTING] = FileChanges.model_construct(files=returned).encode
        self._writer.replace_returned(contents)
        self._returned = returned
        self._packs = packs

    def report(self) -> None:
        """Say nothing, because only the user's machine knows where each file has ended up."""
