"""``train --follow`` with real processes, from an empty folder to an undo."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.harness.command import error_line, run_in_process
from tests.harness.follow_files import OPTIONS, clicks, deliver, newest, stop_at
from tests.harness.process import Running
from tests.harness.process import run as run_process

pytestmark = pytest.mark.usefixtures("no_orphans")


def follow(directory: Path, output: str, *options: str) -> Running:
    arguments = ("train", "events/", *OPTIONS, "--output", output, "--resume", "auto", *options)
    return Running("paramserver", *arguments, cwd=directory)


def test_a_restart_and_an_undo_give_the_model_of_the_good_files(tmp_path: Path) -> None:
    events = tmp_path / "events"
    run = tmp_path / "clicks"
    events.mkdir()
    with follow(tmp_path, "clicks") as command:
        command.wait_until(lambda: "waiting for the first" in command.stderr)
        for day in range(5):
            deliver(events, f"{day}.csv", clicks(day) if day != 2 else b"garbage")
        command.wait_until(lambda: newest(run).file == "4.csv")
        assert command.stderr.count("quarantined " + str(events / "2.csv")) == 1
    (events / "0.csv").unlink()
    (events / "1.csv").unlink()
    undo = ("paramserver", "runs", "rollback", "clicks", "--exclude", "events/3.csv", "--to")
    assert "1.csv" in error_line(run_in_process(*undo, "1", cwd=tmp_path), 2)
    deliver(events, "5.csv", clicks(5))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path / "empty-cache"))
        with follow(tmp_path, "clicks") as command:
            command.wait_until(lambda: newest(run).file == "5.csv")
            assert run_in_process(*undo, "2", cwd=tmp_path).returncode == 0
            assert stop_at(command, run, 8)["rows"]["linear"] == 20
    listing = run_in_process("paramserver", "runs", "versions", str(run), "--json").stdout
    versions = [one for one in json.loads(listing)["versions"] if one["state"] == "ok"]
    assert [one["file"] for one in versions] == [None, "1.csv", "1.csv", "4.csv", "5.csv"]
    assert versions[-1]["score"]["roc_auc"] > 0.5
    assert "restored from 2" in run_in_process("paramserver", "runs", "versions", str(run)).stdout

    shutil.rmtree(events)
    for day in (0, 1, 4, 5):
        deliver(events, f"{day}.csv", clicks(day))
    with follow(tmp_path, "clean", "--peers", "1") as command:
        clean = tmp_path / stop_at(command, tmp_path / "clean", 4)["model_file"]
    assert clean.read_bytes() == (run / clean.name).read_bytes()


def test_a_held_file_leaves_no_trace_until_it_is_accepted(tmp_path: Path) -> None:
    events = tmp_path / "events"
    run = tmp_path / "clicks"

    def runs(*words: str) -> Any:
        return json.loads(
            run_in_process("paramserver", "runs", *words, "--json", cwd=tmp_path).stdout
        )

    for day in (*range(6), 7):
        deliver(events, f"{day}.csv", clicks(day, 300))
    deliver(events, "6.csv", clicks(6, 300).replace(b",1\n", b",0\n"))
    with follow(tmp_path, "clicks") as command:
        command.wait_until(lambda: newest(run).file == "7.csv")
        (held,) = runs("review", "clicks")["files"]
        assert (held["file"], held["state"], newest(run).number) == ("6.csv", "held", 7)
        runs("review", "clicks", "--accept", "events")
        command.wait_until(lambda: newest(run).file == "6.csv")
        runs("export", "clicks", "--output", "before.safetensors")
        runs("rollback", "clicks", "--to", "6")  # this time, 6.csv is not scored before 7.csv
        model = tmp_path / stop_at(command, run, 11)["model_file"]
    np.testing.assert_equal(load_file(model), load_file(tmp_path / "before.safetensors"))


def test_a_dense_warm_start_on_a_standing_cluster(tmp_path: Path) -> None:
    def day(number: int) -> bytes:
        return clicks(number).replace(b"user_id", b"age")

    deliver(tmp_path, "history.csv", day(0))
    history = ("history.csv", "--device", "numpy", "--epochs", "1", "--output", "base")
    assert run_process("paramserver", "train", *history, cwd=tmp_path).returncode == 0
    for number in range(1, 6):
        deliver(tmp_path / "events", f"day={number}/part-0.csv", day(number))
    cache = tmp_path / "worker-cache"
    run = tmp_path / "clicks"
    env = {"PARAMSERVER_CACHE_DIR": str(cache), "PARAMSERVER_DEVICE__SELECT": "numpy"}
    with Running("paramserver", "start", "--embedded", cwd=tmp_path, **env) as host:
        host.wait_until(lambda: "others join" in host.stderr)
        join = ("--join", re.findall(r"--join ([\d.:]+)", host.stderr)[0])
        options = (*join, "--set", "model.weights=base")
        with Running("paramserver", "worker", *join, cwd=tmp_path, **env):
            with follow(tmp_path, "clicks", *options) as command:
                assert not stop_at(command, run, 5)["rows"]
            assert len(list(cache.glob("datasets/*"))) == 1
            undo = ("runs", "rollback", str(run), "--to", "3", "--exclude", "day=4/part-0.csv")
            assert run_in_process("paramserver", *undo).returncode == 0
            shutil.rmtree(tmp_path / "base")
            with follow(tmp_path, "clicks", *options) as command:
                command.wait_until(lambda: newest(run).number == 7)
                stale = (
                    "train",
                    "history.csv",
                    "--device",
                    "numpy",
                    "--set",
                    f"model.weights={run}",
                )
                refused = run_process("paramserver", *stale, cwd=tmp_path)
                assert (refused.returncode, "version 7" in refused.stderr) == (2, True), (
                    refused.stderr
                )
                stop_at(command, run, 7)
    assert newest(run).file == "day=5/part-0.csv"
