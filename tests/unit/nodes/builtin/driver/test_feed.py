"""The files of a follow run: discovery, the file log, quarantine, and the checks of a rollback."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import Dataset
from nodes.builtin.data.following.config import FollowConfig
from nodes.builtin.data.following.file_log import FileLog, FileRecord
from nodes.builtin.data.following.folder import FileStamp, Folder, Watcher
from nodes.builtin.driver.feed import FileFeed
from nodes.builtin.inference.metric_state import compute_state, serialize_state
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.follow_defaults import check_first_fit
from nodes.builtin.recipe.loading import load_recipe
from nodes.run import check_fixed_keys
from paramserver.base import record_echo
from paramserver.errors import BadCheckpoint, StorageFailed, UserError
from paramserver.files import Cache, private_cache
from tests.harness.command import error_line, run_in_process
from tests.harness.follow_files import OPTIONS, clicks, deliver


def recipe_for(events: Path, *sets: str, resumed: Recipe | None = None) -> Recipe:
    sets = ("follow.enabled=true", "follow.settle=0", "data.label=clicked", *sets)
    return load_recipe(events, sets=sets, resumed=resumed).config


def start(events: Path, *sets: str) -> FileFeed:
    """Return a new run's feed, for which a listing is always due."""
    (run := events.parent / "run").mkdir()
    feed = FileFeed(recipe_for(events, *sets), run)
    feed._watcher._clock = itertools.count(1e12, 100).__next__
    feed.fit(None)
    feed.begin()
    return feed


@pytest.fixture
def events(tmp_path: Path) -> Iterator[Path]:
    deliver(tmp_path / "events", "0.csv", clicks(0))
    with private_cache(tmp_path / "cache"):
        yield tmp_path / "events"


def drain(feed: FileFeed, after: int = 0) -> list[str]:
    names = []
    while (file := feed.next_file(after)) is not None:
        assert feed.blobs[file.fingerprint].is_file()
        names.append(file.name)
        after = file.position
    return names


def test_unfinished_and_hidden_files_are_ignored(events: Path) -> None:
    ignored = ["_SUCCESS", ".a=1.crc", "_temporary/0/a.csv", "+tmp/a.csv", "a.csv._COPYING_"]
    for name in [*ignored, "a.tmp", "a.inprogress", "day=10/a.csv", "day=2/a.csv"]:
        deliver(events, name, b"x")
    (events / "latest").symlink_to("day=10")
    os.mkfifo(events / "pipe.csv")
    watcher = Watcher(Folder(events), FollowConfig(settle=0))
    assert list(watcher.finished()) == ["0.csv", "day=2/a.csv", "day=10/a.csv"]


def test_a_file_is_finished_once_it_is_unchanged_and_closed(tmp_path: Path) -> None:
    now = 0.0
    watcher = Watcher(Folder(tmp_path), FollowConfig(settle=5), lambda: now)
    with (tmp_path / "stalled.csv").open("wb"):
        for now in (0, 4, 8):
            (tmp_path / "growing.csv").write_text("x" * int(now))
            assert not watcher.finished()
        now = 13
        assert list(watcher.finished()) == ["growing.csv"]
    now = 14
    assert list(watcher.finished()) == ["growing.csv", "stalled.csv"]


def test_a_listing_that_misses_a_file_does_not_reorder(monkeypatch: pytest.MonkeyPatch) -> None:
    listings = (dict.fromkeys(names, FileStamp(1, "")) for names in ("2", "124", "1234", "1234"))
    monkeypatch.setattr(Folder, "list", lambda _: next(listings))
    watcher = Watcher(Folder(Path("/events")), FollowConfig(), itertools.count(0, 100).__next__)
    watcher.finished()
    assert "".join(watcher.finished()) == "1234"


def test_files_are_repeated_in_the_recorded_order_and_leave_no_cache(events: Path) -> None:
    feed = start(events)
    cached = set((Cache.default().directory / "datasets").iterdir())
    deliver(events, "9.csv", clicks(9))
    assert drain(feed) == ["9.csv"]
    deliver(events, "day=1/a.csv", clicks(2))
    deliver(events, "1.csv", clicks(1))
    assert drain(feed) == ["9.csv", "1.csv", "day=1/a.csv"]
    assert set((Cache.default().directory / "datasets").iterdir()) == cached


def test_few_users_in_the_first_file_do_not_become_a_vocabulary(events: Path) -> None:
    feed = start(events)
    deliver(events, "1.csv", clicks(100))
    file = feed.next_file(0)
    assert file is not None
    seen = set()
    for dataset in (feed._fitted, Dataset.open(file.fingerprint)):
        assert dataset.schema == feed._fitted.schema
        batch = dataset.batch(np.arange(60), *dataset.buffers(60))
        assert batch is not None
        seen |= {*batch.ids}
    assert len(seen) == 20


@pytest.mark.parametrize("sparse", ["true", "false"])
def test_the_times_of_later_events_are_not_unusual(events: Path, sparse: str) -> None:
    for day in (0, 5):
        lines = ["user_id,seen,ts,born,clicked"]
        for hour in range(24):
            seen = f"2024-03-1{day} {hour:02}:00"
            unix = 1_700_000_000 + 3600 * (24 * day + hour)
            lines.append(f"{hour % 3},{seen},{unix},{1970 + hour}-01-20,{hour % 2}")
        deliver(events, f"{day}.csv", "\n".join(lines).encode())
    feed = start(events, f"data.sparse={sparse}")
    with record_echo() as notes:
        assert drain(feed) == ["5.csv"]
    assert not notes
    assert feed._fitted.schema.tabular is not None
    fitted = feed._fitted.schema.tabular.pipeline
    assert all(part in fitted for part in ("seen:hour", "ts:hour", "born:elapsed"))


def test_only_the_first_file_can_drop_a_column_with_a_bad_cell(events: Path) -> None:
    feed = start(events, "data.on_error=error")
    rows = "".join(f"1,{row}.5,{row % 2}\n" for row in range(60))
    deliver(events, "1.csv", f"user_id,price,clicked\n{rows}1,C7,0\n".encode())
    assert drain(feed) == []
    assert "data.drop" not in str(feed.quarantined())
    (events / "0.csv").unlink()
    with pytest.raises(UserError, match=r"--set data\.drop=user_id,price"):
        recipe_for(events, "data.drop=user_id", "data.on_error=error")


def test_a_dense_model_warns_of_its_vocabulary(events: Path) -> None:
    deliver(events, "0.csv", b"city,event_id,clicked\na,1,0\nb,2,1\na,3,1\n")
    fitted = start(events, "data.sparse=false")._fitted
    assert fitted.schema.ids is None
    assert "'city'" in check_first_fit(recipe_for(events), fitted)[0]


def test_defaults_suit_an_endless_run_and_outlast_the_files(events: Path) -> None:
    recipe = recipe_for(events)
    assert isinstance(recipe.train.learning_rate, float)
    assert (recipe.train.epochs, recipe.data.test, recipe.early_stopping.patience) == (1, 0, None)
    (events / "0.csv").unlink()
    assert recipe_for(events, resumed=recipe).dump() == recipe.dump()
    # The line about a quarantined file recommends this change.
    check_fixed_keys(recipe.dump(), recipe_for(events, "follow.max_bad_fraction=1", resumed=recipe))


def test_bad_content_is_quarantined_until_it_is_replaced(events: Path) -> None:
    feed = start(events, "data.on_error=error")
    bad = {
        "1-line.csv": b"garbage",
        "3-garbage.csv": bytes(range(256)),
        "4-schema.csv": clicks(1).replace(b"price", b"cost"),
        "5-label.csv": clicks(1) + b"1,2,maybe\n",
        "6-truncated.csv.gz": b"\x1f\x8b\x08",
        "7-\udcff.csv": b"garbage",
    }
    for name, content in {**bad, "8.csv": clicks(8)}.items():
        deliver(events, name, content)
    with record_echo() as lines:
        assert drain(feed) == drain(feed) == ["8.csv"]
    assert len(lines) == feed.quarantined()[0] == len(bad), lines
    for (name, content), line in zip(bad.items(), lines, strict=True):
        shown = name.replace("\udcff", r"\udcff")
        assert line.startswith(f"warning: quarantined {events / shown}: ")
        assert (events / name).read_bytes() == content
    deliver(events, "5-label.csv", clicks(5))
    (events / "1-line.csv").unlink()
    assert drain(feed) == ["8.csv", "5-label.csv"]
    assert feed.quarantined()[0] == len(bad) - 2


def test_an_io_error_is_not_bad_content(events: Path) -> None:
    feed = start(events)
    (events / "1.csv").symlink_to("/proc/self/mem")  # a regular file whose first byte is unreadable
    with pytest.raises(StorageFailed, match=r"1\.csv"):
        feed.next_file(0)
    deliver(events, "1.csv", clicks(1))
    events.rename(unmounted := events.with_name("unmounted"))
    with pytest.raises(StorageFailed, match="events"):
        feed.next_file(0)
    unmounted.rename(events)
    assert (drain(feed), feed.quarantined()) == (["1.csv"], (0, None))


def test_a_learned_file_that_changes_is_neither_learned_nor_skipped(events: Path) -> None:
    feed = start(events)
    deliver(events, "1.csv", clicks(1))
    drain(feed)
    os.utime(events / "0.csv", (0, 0))
    deliver(events, "1.csv", clicks(1, rows=70))
    with record_echo() as lines:
        assert drain(feed, 1) == drain(feed, 1) == []
    (line,) = lines
    assert "1.csv: has changed" in line
    with pytest.raises(StorageFailed, match=r"--exclude 1\.csv"):
        feed.next_file(0)
    assert feed.quarantined()[0] == 1
    deliver(events, "1.csv", clicks(1))
    assert (drain(feed), feed.quarantined()) == (["1.csv"], (0, None))


def test_an_excluded_folder_covers_its_unread_files_but_not_later_ones(events: Path) -> None:
    feed = start(events)
    for seed, name in enumerate(["day=1/a.csv", "day=1/b/c.csv", "day=10/a.csv"], 1):
        deliver(events, name, clicks(seed))
    drain(feed)
    with pytest.raises(UserError, match=r"day=1/a\.csv.*already"):
        feed.rewind(1, ["day=1"])
    (events / "day=1/a.csv").unlink()
    deliver(events, "day=1/unread.csv", clicks(4))
    feed.rewind(0, ["day=1/"])
    deliver(events, "day=1/written-again.csv", clicks(5))
    assert drain(feed) == ["day=10/a.csv", "day=1/written-again.csv"]


def test_a_renamed_or_linked_file_is_not_learned_again(events: Path) -> None:
    feed = start(events)
    for day in (1, 2):
        deliver(events, f"{day}.csv", clicks(day))
    drain(feed)
    feed.rewind(1, ["2.csv"])
    os.renames(events / "0.csv", events / "archive/0.csv")
    (events / "latest.csv").symlink_to("1.csv")
    (events / "2.csv").rename(events / "2.csv.poisoned")
    deliver(events, "3.csv", clicks(1))
    os.utime(events / "3.csv", (0, 0))
    assert (drain(feed, 1), feed.quarantined()[0]) == (["3.csv"], 3)


def test_the_record_of_a_replaced_driver_is_followed(events: Path) -> None:
    feed = start(events)
    other = FileLog(events.parent / "run")
    folder = Folder(events)
    deliver(events, "1.csv", clicks(1))
    deliver(events, "2.csv", clicks(2, rows=7))
    other.load(0)
    assert other.append(FileRecord("2.csv", folder.list()["2.csv"], folder.read("2.csv")))
    file = feed.next_file(0)
    assert file is not None
    assert (file.name, file.examples, drain(feed, 1)) == ("2.csv", 7, ["1.csv"])


def test_damage_to_the_log_is_noticed(tmp_path: Path) -> None:
    FileLog(tmp_path).start(FileRecord("a.csv", FileStamp(1, ""), ""))
    with pytest.raises(BadCheckpoint, match=r"01\.json"):
        FileLog(tmp_path).load(1)
    (path,) = tmp_path.glob("*/*.json")
    path.write_text(path.read_text().replace("a.csv", "b.csv"))
    with pytest.raises(BadCheckpoint, match=r"00\.json"):
        FileLog(tmp_path).load(0)


def test_a_rollback_is_checked_before_it_excludes(events: Path) -> None:
    feed = start(events)
    for day in range(1, 6):
        deliver(events, f"{day}.csv", clicks(day))
    drain(feed)
    last = feed.next_file(4)
    assert last is not None
    feed.quarantine(last, "the loss is NaN")
    assert drain(feed, 4) == []
    (events / "3.csv").unlink()
    deliver(events, "4.csv", clicks(4).replace(b",0\n", b",1\n"))
    before = set(events.parent.glob("run/*/*"))
    for name, named in {"9.csv": "no such", "1.csv": "already", "2.csv": "3.csv, 4.csv"}.items():
        with pytest.raises(UserError, match=named):
            feed.rewind(1, [name])
    assert set(events.parent.glob("run/*/*")) == before
    for _ in range(2):
        feed.rewind(1, ["3.csv", "4.csv"])
        assert drain(feed, 1) == ["2.csv", "5.csv"]


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("digits", "reads only csv"),
        ("missing/", "missing: --follow needs"),
        ("events/0.csv", "0.csv: --follow needs"),
        ("events --consistency asp", "consistency"),
        ("events --set train.solver=lbfgs", "train.solver"),
        ("events --detach", "--detach cannot follow"),
        ("events --output events/run", "--output"),
    ],
)
def test_unsupported_combinations_are_refused(events: Path, arguments: str, named: str) -> None:
    done = run_in_process("paramserver", "train", *arguments.split(), *OPTIONS, cwd=events.parent)
    assert named in error_line(done, 2)


@pytest.mark.parametrize(
    ("label", "rows", "skipped"), [(99_999_999, 1, 1), (-999, 4, 4), (80, 1, 0), (5000, 30, 0)]
)
def test_only_a_few_absurd_labels_are_bad_rows(
    events: Path, label: int, rows: int, skipped: int
) -> None:
    usual = "price,clicked\n" + "".join(f"{row},{30 + row / 10}\n" for row in range(100))
    deliver(events, "0.csv", usual.encode())
    feed = start(events)
    deliver(events, "1.csv", (usual + f"1,{label}\n" * rows).encode())
    file = feed.next_file(0)
    assert file is not None
    assert (file.examples, feed.skipped_rows()) == (100 + rows - skipped, skipped)


def test_many_absurd_labels_are_held_even_without_a_history(events: Path) -> None:
    header = "price,clicked\n"
    deliver(events, "0.csv", (header + "".join(f"{n},{n}.5\n" for n in range(100))).encode())
    feed = start(events)
    position = 0
    for name in "12":
        deliver(events, f"{name}.csv", f"{header}{name},99999\n".encode())

    def is_held() -> bool:
        nonlocal position
        file = feed.next_file(position)
        assert file is not None
        position = file.position
        schema = feed._fitted.schema
        state = compute_state(schema, np.zeros((1, 1)), np.full((1, 1), 99_999.0))
        return feed.judge(file, [serialize_state(state)]).held_because is not None

    assert is_held()
    assert is_held()
    feed.review(["1.csv"], [])
    assert not is_held()
    deliver(events, "3.csv", f"{header}3,99999\n".encode())
    assert not is_held()


@pytest.mark.parametrize(
    ("tail", "skipped"), [((99_999_999, -9999), 2), ((100, 600, 5000, 40_000), 0)]
)
def test_the_first_file_keeps_a_long_tail_but_no_absurd_label(
    events: Path, tail: tuple[int, ...], skipped: int
) -> None:
    labels = [*(30 + row / 10 for row in range(100)), *tail]
    text = "price,clicked\n" + "".join(f"{row},{label}\n" for row, label in enumerate(labels))
    deliver(events, "0.csv", text.encode())
    assert start(events).skipped_rows() == skipped


@pytest.mark.parametrize("known", ["", "1,2,0\n"])
def test_a_file_with_a_new_class_names_the_warm_start(events: Path, known: str) -> None:
    feed = start(events)
    deliver(events, "1.csv", f"user_id,price,clicked\n{known}1,2,2\n1,3,2\n".encode())
    assert not drain(feed)
    assert f"--follow --set model.weights={events.parent / 'run'}`" in str(feed.quarantined())


def test_a_name_that_makes_ids_is_reported(
    events: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    start(events)
    assert capsys.readouterr().err.count("'user_id' is read as ids because of its name") == 1
