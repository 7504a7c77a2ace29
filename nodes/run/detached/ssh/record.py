"""What the user's machine remembers of a run that lives on SSH hosts.

A record is a private folder in the user's state directory. It is not in the run's directory, because
people copy and share that. A record has secrets, and its options of ``ssh`` can execute commands.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import secrets
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path

from pydantic import BaseModel, ValidationError

from nodes.run.detached.marker import MARKER_FILE, awaits_files, read_marker
from nodes.run.detached.origin import RunOrigin
from paramserver import __version__
from paramserver.base import StoredFormat, echo, write_atomic
from paramserver.checkpoint import sync_folder
from paramserver.config import ClusterConfig, SshConfig
from paramserver.errors import InvalidDocument, UnsupportedFormat, VersionMismatch
from paramserver.launch import Packages, PeerTemplates, SurveyedHost
from paramserver.migrations import migrate_ssh_record
from paramserver.remote import DaemonSettings
from paramserver.remote.daemon.messages import Appointment
from paramserver.rpc import PROTOCOL
from paramserver_kernels.device.cache import user_directory
from paramserver_kernels.errors import NoWritableDirectory

FORMAT = StoredFormat("paramserver-ssh-run", version=2, oldest=1, migrate=migrate_ssh_record)
RECORD_FILE = "run.json"


class SshRunInfo(BaseModel):
    """The content of a record.

    Attributes:
        directory: The run's directory, whose lock decides which command may move the driver.
        daemons: What a daemon needs to start, also after a reboot of its host.
        config: How to log in.
        packages: What the hosts must install.
        status_port: The local port of the status page; 0 for any.
        hosts: The hosts that the run should have.
        proposers: All hosts that it has ever had; see `Appointment.proposers`. Names are only appended.
        removed: The hosts that the user has removed, and that may still have files of the run.
        caching: The hosts that have deleted the run's files, and still have its data in their caches.
        origin: How the run was submitted, for a copy in another directory.
        release: The version of paramserver that has started the run.
        protocol: That release's protocol; None if this release cannot read all of the record.
        appointment: The latest decision about the driver's host.
        is_submitting: True until the driver's host has accepted the run.
        is_closed: True once the run was downloaded or deleted. The record then only leads from its name
            to its directory, and to the hosts that still have its files or its data.
    """

    directory: Path
    daemons: DaemonSettings
    config: SshConfig
    packages: Packages
    status_port: int
    hosts: dict[str, SurveyedHost]
    proposers: tuple[str, ...] = ()
    removed: dict[str, SurveyedHost] = {}
    caching: set[str] = set()
    origin: RunOrigin | None = None
    release: str
    protocol: int | None
    appointment: Appointment | None = None
    is_submitting: bool = False
    is_closed: bool = False

    @property
    def holders(self) -> set[str]:
        """The hosts that may have files or processes of the run. One that never answered has none."""
        return {name for name, host in (self.removed | self.hosts).items() if host.is_ready}

    @property
    def is_compatible(self) -> bool:
        """True if this release can talk to the run's daemons."""
        return self.protocol == PROTOCOL

    def require_compatible(self) -> None:
        """Raise `VersionMismatch` unless this release can talk to the run's daemons."""
        if not self.is_compatible:
            raise VersionMismatch(
                f"run {self.daemons.run} needs the paramserver {self.release} that has started it: "
                f"fetch it with that release; this one ({__version__}, protocol {PROTOCOL}) can "
                "only stop or delete it"
            )

    @property
    def short_directory(self) -> Path:
        """The run's directory, relative to the working directory if it lies below that."""
        if self.directory.is_relative_to(Path.cwd()):
            return self.directory.relative_to(Path.cwd())
        return self.directory


def _parse(content: bytes) -> SshRunInfo:
    """Parse a record. Of one in another format, keep only what it takes to list and to end its run.

    Every format must therefore keep the keys that this function names.
    """
    with contextlib.suppress(UnsupportedFormat, ValidationError):
        return SshRunInfo.model_validate_json(json.dumps(FORMAT.decode(content, RECORD_FILE)))
    values = json.loads(content)
    daemons = DaemonSettings(
        run=values["daemons"]["run"],
        submission=values["daemons"]["submission"],
        cluster=ClusterConfig(),
        secret="",
        module="",
        templates=PeerTemplates(shard="", worker="", is_script=False, chosen_gpus={}),
        variables={},
        port=0,
    )
    hosts = values["removed"] | values["hosts"]
    return SshRunInfo(
        **{key: values[key] for key in ("directory", "caching", "release", "is_closed")},
        daemons=daemons,
        config=SshConfig(options=values["config"]["options"], python=values["config"]["python"]),
        hosts={name: SurveyedHost(name, host["is_ready"]) for name, host in hosts.items()},
        packages=Packages((), {}),
        status_port=0,
        protocol=None,
    )


class RunRecord:
    """The record of one submission of a run, which several commands may use at once.

    Attributes:
        folder: Its folder.
        project: The folder in which a script's run keeps track of the files that it has returned.
        copy: The folder of this machine's copy of the stored run, which has the run's data.
    """

    def __init__(self, submission: str) -> None:
        self.folder = _root() / submission
        self.project = self.folder / "project"
        self.copy = self.folder / "copy"
        self._path = self.folder / RECORD_FILE
        self._stamp: tuple[int, ...] = ()
        self._info: SshRunInfo | None = None

    @classmethod
    def create(cls, run: str) -> RunRecord:
        """Create the empty record of a new submission, and delete those that nothing needs."""
        for old in find_records():
            info = old.read()
            is_obsolete = info.daemons.run == run or not info.directory.exists()
            if info.is_closed and not info.holders and is_obsolete:
                old.delete()
        record = cls(f"{run}-{secrets.token_hex(4)}")
        record.folder.mkdir(mode=0o700)
        return record

    def read(self) -> SshRunInfo:
        """Return the current content, or the last one if another command has deleted the record.

        Raises:
            InvalidDocument: The record is damaged, or has never been read.
        """
        with contextlib.suppress(FileNotFoundError):
            status = self._path.stat()
            stamp = (status.st_ino, status.st_size, status.st_mtime_ns)
            if stamp != self._stamp:
                self._info = None
                with contextlib.suppress(ValueError, LookupError, TypeError):
                    self._info = _parse(self._path.read_bytes())
                self._stamp = stamp
        if self._info is None:
            raise InvalidDocument(f"{self._path}, the record of a run over SSH, is damaged")
        return self._info

    def write(self, info: SshRunInfo) -> None:
        """Replace the content durably."""
        write_atomic(self._path, FORMAT.encode(info.model_dump(mode="json")))
        sync_folder(self.folder)

    @contextlib.contextmanager
    def editing(self) -> Iterator[SshRunInfo]:
        """Yield the content, and write it after the block. No other command edits it meanwhile."""
        with (self.folder / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self._stamp = ()
            info = self.read().model_copy(deep=True)
            yield info
            self.write(info)

    def relocate(self, directory: Path) -> None:
        """Make ``directory`` the run's directory if the recorded one was moved, deleted or reused."""
        info = self.read()
        if not info.is_compatible:
            return  # its own release must still be able to read it
        marker = read_marker(info.directory)
        is_lost = marker is None or marker.run != info.daemons.run
        submissions = [record.read() for record in find_records(info.daemons.run)]
        taken = {one.directory for one in submissions if not one.is_closed}
        if is_lost and not info.is_closed and directory.resolve() not in taken:
            with self.editing() as edited:
                edited.directory = directory.resolve()

    def close(self) -> None:
        """Mark the run as downloaded or deleted, and erase its variables and its packages' URLs."""
        with self.editing() as info:
            if not info.is_closed and awaits_files(info.directory, info.daemons.run):
                (info.directory / MARKER_FILE).unlink()  # which would keep every new run out
            info.is_closed = True
            info.daemons = info.daemons.model_copy(update={"variables": {}})
            info.packages = Packages((), {})
        shutil.rmtree(self.project, ignore_errors=True)
        shutil.rmtree(self.copy, ignore_errors=True)

    def forget_hosts(self, hosts: Collection[str], *, purged: bool = False) -> None:
        """Record that ``hosts`` have deleted the run's files and, if ``purged``, its cached data."""
        with self.editing() as info:
            for host in hosts:
                info.hosts.pop(host, None)
                info.removed.pop(host, None)
            info.caching = info.caching.difference(hosts) if purged else info.caching.union(hosts)

    def delete(self) -> None:
        """Forget the run."""
        self._path.unlink(missing_ok=True)
        shutil.rmtree(self.folder, ignore_errors=True)


def find_records(run: str | None = None) -> list[RunRecord]:
    """Return the records of the runs that have the name ``run``, or of all runs."""
    records = []
    with contextlib.suppress(NoWritableDirectory):
        for path in sorted(_root().glob(f"*/{RECORD_FILE}")):
            if run not in (None, path.parent.name.rpartition("-")[0]):
                continue
            record = RunRecord(path.parent.name)
            try:
                record.read()
            except InvalidDocument as error:
                echo(f"warning: {error}")
            else:
                records.append(record)
    return records


def _root() -> Path:
    return user_directory("state", "ssh")
