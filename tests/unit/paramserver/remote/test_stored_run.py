"""The storage of a detached run: fencing, cleanup, and untrusted names."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from paramserver.checkpoint.log import MIN_KEPT
from paramserver.checkpoint.runs.saved import BEST_FILE
from paramserver.checkpoint.storage.directory import Content, LocalDirectory
from paramserver.checkpoint.storage.identity import init_storage
from paramserver.config.sections import PeerConfig
from paramserver.errors import InvalidDocument, LockLost, NotReady, StorageFailed, UserError
from paramserver.remote import StoredDriver
from paramserver.remote.detached.stored import (
    Claim,
    Index,
    RunState,
    StoredRun,
    Submission,
    open_runs,
    parse,
    part_of,
    recent_states,
)
from paramserver.remote.detached.writer import RunWriter
from paramserver.remote.driver_process import DriverJob
from paramserver.training import Result
from tests.harness.checkpoints import prepare, weights_of

SUBMISSION = part_of(b"submission", 0)


class Freezing(LocalDirectory):
    """A storage whose user is frozen before each call, for as long as ``meanwhile`` runs."""

    meanwhile: Callable[[], None] = staticmethod(lambda: None)

    def write(self, key: str, *parts: Content) -> None:
        self.meanwhile()
        super().write(key, *parts)

    def list(self, prefix: str) -> dict[str, int]:
        self.meanwhile()
        return super().list(prefix)

    def delete(self, keys: Sequence[str]) -> None:
        self.meanwhile()
        super().delete(keys)


def take_over(stored: StoredRun, directory: Path) -> RunWriter:
    state = stored.claim(stored.latest_tenure()[0] + 1, Claim(owner=("shard", 1)))
    assert state is not None
    stored.write_state(state)
    directory.mkdir()
    writer = RunWriter(stored, state, directory)
    writer.restore()
    return writer


def save_checkpoint(writer: RunWriter, step: int) -> None:
    """Commit a checkpoint, and replace the best model in the driver's directory."""
    writer.log.commit(*prepare(writer.log, step))
    writer.log.checkpoints.collect(MIN_KEPT)
    (writer.directory / BEST_FILE).write_text("best" + "!" * step)


def saved_by(writer: RunWriter) -> tuple[float, str]:
    """Return the weight in the run's newest checkpoint, and the driver's best model."""
    checkpoint = writer.log.latest()
    assert checkpoint is not None
    return weights_of(checkpoint)[0], (writer.directory / BEST_FILE).read_text()


def freeze_at(call: int, root: Path, *, trains: bool) -> bool:
    """Replace a driver before one call of its second save; return False if it has no such call."""
    (root / "storage").mkdir(parents=True)
    storage = Freezing(root / "storage")
    stored = StoredRun(LocalDirectory(root / "storage"), "run")
    stored.submit(SUBMISSION, 0.0)
    old = take_over(StoredRun(storage, "run"), root / "old")
    save_checkpoint(old, 1)
    old.sync({})
    calls = itertools.count()
    successors = list[RunWriter]()
    expected = []

    def meanwhile() -> None:
        if next(calls) == call:
            successors.append(take_over(stored, root / "new"))
            if trains:
                save_checkpoint(successors[0], 3)
                successors[0].sync({})
            expected.append(saved_by(successors[0]))

    storage.meanwhile = meanwhile
    with contextlib.suppress(LockLost):
        save_checkpoint(old, 2)
        old.sync({"steps": 2})
    if successors:
        with pytest.raises(LockLost):
            old.sync({"status": "done"}, final=True)
        assert stored.state() == successors[0].state
        assert [saved_by(take_over(stored, root / "third"))] == expected
    return bool(successors)


@pytest.mark.parametrize("trains", [False, True])
def test_a_driver_frozen_at_any_point_cannot_harm_its_successor(
    tmp_path: Path, trains: bool
) -> None:
    calls = next(n for n in itertools.count() if not freeze_at(n, tmp_path / str(n), trains=trains))
    assert calls >= 6


def test_only_one_peer_gets_a_tenure_and_old_parts_are_deleted(tmp_path: Path) -> None:
    storage = LocalDirectory(tmp_path).sub("storage")
    stored = StoredRun(storage, "run")
    stored.submit(SUBMISSION, 0.0)
    writer = take_over(stored, tmp_path / "driver")
    with pytest.raises(LockLost):
        stored.claim(writer.state.tenure, Claim(owner=("other", 1)))
    for step in range(1, 4):
        save_checkpoint(writer, step)
        writer.sync({})
    assert len(storage.list("detached/outputs")) == 3  # the model, the manifest, and the index


def test_submitting_is_idempotent(tmp_path: Path) -> None:
    storage = LocalDirectory(tmp_path).sub("storage")
    stored = StoredRun(storage, "run.part")
    state = stored.submit(SUBMISSION, 0.0)
    assert stored.submit(SUBMISSION, 1.0) == state
    with pytest.raises(UserError, match="already training"):
        stored.submit(part_of(b"another", 0), 2.0)
    writer = take_over(stored, tmp_path / "driver")
    assert (open_runs(storage), recent_states(storage)) == (["run.part"], [writer.state])


def test_a_deleted_run_leaves_one_tenure_that_fences_its_drivers(tmp_path: Path) -> None:
    storage = LocalDirectory(tmp_path).sub("storage")
    other = StoredRun(storage, "run-2").submit(SUBMISSION, 0.0)
    before = storage.list("")
    stored = StoredRun(storage, "run")
    stored.write_part(SUBMISSION, b"submission")
    stored.submit(SUBMISSION, 0.0)
    writer = take_over(stored, tmp_path / "driver")
    save_checkpoint(writer, 1)
    writer.sync({})
    stored.request_stop()
    with pytest.raises(UserError, match="has not ended"):
        stored.delete()
    writer.sync({"status": "stopped"}, final=True)
    stored.delete()
    assert storage.list("").keys() == {*before, "detached/tenures/run/3"}
    assert recent_states(storage) == [other]
    with pytest.raises(UserError, match="has no run"):
        stored.delete()
    stored.submit(SUBMISSION, 1.0)
    with pytest.raises(LockLost):
        writer.sync({"steps": 2})


@pytest.mark.parametrize("key", ["inputs/run/abc", "states/run/1"])
def test_an_interrupted_submission_or_a_damaged_run_can_be_deleted(
    tmp_path: Path, key: str
) -> None:
    (storage := LocalDirectory(tmp_path)).write(f"detached/{key}", b"damaged")
    StoredRun(storage, "run").delete()
    assert [*storage.list("")] == ["detached/tenures/run/1"]


@pytest.mark.parametrize("call", range(12))
def test_a_late_deletion_spares_the_next_run_of_that_name(tmp_path: Path, call: int) -> None:
    storage = Freezing(tmp_path)
    stored = StoredRun(LocalDirectory(tmp_path), "run")
    stored.write_state(stored.submit(SUBMISSION, 0.0).updated(status="done"))
    stored.close(1)
    calls = itertools.count()
    submitted = list[RunState]()
    storage.meanwhile = lambda: submitted.extend(
        [stored.submit(SUBMISSION, 1.0)] if next(calls) == call else []
    )
    with contextlib.suppress(UserError):
        StoredRun(storage, "run").delete()
    assert ([stored.state()], open_runs(storage)) == (submitted, ["run"])
    with pytest.raises(LockLost):
        stored.close(1)


def test_an_ended_run_keeps_its_checkpoints_but_not_for_the_next_run_of_that_name(
    tmp_path: Path,
) -> None:
    (stored := StoredRun(LocalDirectory(tmp_path), "run")).submit(SUBMISSION, 0.0)
    writer = take_over(stored, tmp_path / "first")
    save_checkpoint(writer, 5)
    writer.sync({"status": "stopped"}, final=True)
    stored.close(writer.state.tenure)
    assert saved_by(writer)[0] == 5
    stored.submit(SUBMISSION, 1.0)
    assert take_over(stored, tmp_path / "second").log.latest() is None


def test_a_submission_needs_all_its_inputs(tmp_path: Path) -> None:
    stored = StoredRun(LocalDirectory(tmp_path), "run")
    data = part_of(b"data", 0)
    document = Submission(recipe={}, files={"data/x": (data,)}).model_dump_json().encode()
    for content in (document, b"data"):
        assert not stored.has_inputs(part_of(document, 0))
        stored.write_part(part_of(content, 0), content)
    assert stored.has_inputs(part_of(document, 0))


def test_a_driver_outlasts_a_storage_that_is_not_mounted(tmp_path: Path) -> None:
    stored = StoredRun(init_storage(mounted := tmp_path / "storage")[0], "run")
    stored.submit(SUBMISSION, 0.0)
    writer = take_over(stored, tmp_path / "driver")
    away = mounted.rename(tmp_path / "away")
    with pytest.raises(StorageFailed, match="storage"):
        writer.sync({"steps": 1})
    assert not mounted.exists()
    away.rename(mounted)
    writer.sync({"steps": 1})
    assert stored.state() == writer.state


def test_stray_files_hide_no_run(tmp_path: Path) -> None:
    storage = LocalDirectory(tmp_path)
    state = StoredRun(storage, "run").submit(SUBMISSION, 0.0)
    for key in (".DS_Store", "run/2.abc.part", "copy of run/1"):
        storage.write(f"detached/states/{key}", state.model_dump_json().encode())
    assert recent_states(storage) == [state]


def test_a_driver_can_read_the_paths_in_its_shards_configuration(tmp_path: Path) -> None:
    tls = dict.fromkeys(("ca_file", "cert_file", "key_file"), "~/pem")
    zookeeper = {"address": "zk:2181", "auth_file": "auth", "tls": True, **tls}
    cluster = {"host": "0.0.0.0", "secret_file": "/secret", "tls": tls, "zookeeper": zookeeper}
    config = PeerConfig.model_validate({"cluster": cluster, "status": {"token_file": "/token"}})
    state = RunState(run="run", tenure=1, submitted=0.0, submission=SUBMISSION)
    job = DriverJob(name="driver", config=config, state=state, log=tmp_path)
    assert DriverJob.model_validate_json(job.model_dump_json()).model_dump() == job.model_dump()


@pytest.mark.parametrize(
    "name", ["/etc/passwd", "../x", "checkpoints/../x", "a/b", ".lock", "x\\n"]
)
def test_a_file_name_cannot_leave_the_directory(name: str) -> None:
    with pytest.raises(InvalidDocument):
        parse(Index, f'{{"files": {{"{name}": []}}}}', "the index")


def test_a_lost_claim_neither_stalls_its_driver_nor_revives_the_one_before(tmp_path: Path) -> None:
    stored = StoredRun(init_storage(tmp_path / "storage")[0], "run")
    stored.submit(SUBMISSION, 0.0)
    old = take_over(stored, tmp_path / "old")
    new = take_over(stored, tmp_path / "new")
    (tmp_path / f"storage/detached/tenures/run/{new.state.tenure}").unlink()
    new.sync({"steps": 1})
    with pytest.raises(LockLost):
        old.sync({"steps": 2})


def new_writer(root: Path) -> RunWriter:
    stored = StoredRun(LocalDirectory(root).sub("storage"), "run")
    stored.submit(SUBMISSION, 0.0)
    return take_over(stored, root / "driver")


def test_a_growing_log_keeps_its_head_and_has_few_parts(tmp_path: Path) -> None:
    writer = new_writer(tmp_path)
    lines = [b"head" * 1000, *(b"%d\n" % number * (40 - number) for number in range(30))]
    for line in lines:
        with (writer.directory / "worker-0.log").open("ab") as file:
            file.write(line)
        writer.sync({})
    parts = writer.stored.read_index(writer.state)["worker-0.log"]
    assert parts[0] == part_of(lines[0], writer.state.tenure)
    assert len(parts) <= 7
    assert b"".join(map(writer.read, parts)) == b"".join(lines)


@pytest.mark.parametrize("hands_over", [False, True])
async def test_only_a_handover_leaves_a_run_on_hosts_to_the_next_driver(
    tmp_path: Path, hands_over: bool
) -> None:
    writer = new_writer(tmp_path)
    driver = StoredDriver(None, writer, Result("run", ""), lambda _: True, lambda: None)

    async def train() -> None:
        if hands_over:
            driver.hand_over()
        raise NotReady("no device")

    await driver.run(train)
    assert writer.state.ended != hands_over
    assert writer.state.exit_code == (0 if hands_over else NotReady.exit_code)
