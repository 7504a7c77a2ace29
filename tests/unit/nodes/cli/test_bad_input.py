"""Invalid arguments and files give a one-line error and the right exit code."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from paramserver.errors import StorageFailed
from tests.harness.checkpoints import forged, manifest_path, save
from tests.harness.command import error_line, run_in_process


def fails(code: int, *arguments: str, cwd: Path) -> str:
    return error_line(run_in_process("paramserver", *arguments, cwd=cwd), code)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["digitz"], "digits"),
        (["digits", "--set", "train.learning_rate=-1"], "train.learning_rate"),
        (["digits", "--device", "abacus"], "abacus"),
        (["nowhere.toml"], "nowhere.toml: no such file"),
        (["digits", "--join", "nowhere"], "--join nowhere: write it as host:port"),
    ],
)
def test_invalid_argument_is_reported(tmp_path: Path, arguments: list[str], expected: str) -> None:
    code = 3 if "abacus" in arguments else 2
    assert expected in fails(code, "train", *arguments, "--json", cwd=tmp_path)


@pytest.mark.parametrize(("command", "subject"), [("train", "digits"), ("run", "script.py")])
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--peers 2 --shards 1", "either peers, or shards and workers"),
        ("--shards 1", "requires cluster.workers"),
        ("--workers 2:", "--workers 2:: expected a number or a range"),
        ("--workers 2 --shards 1 --join 127.0.0.1:1", "--shards starts a new cluster"),
        ("--config peer.toml", "peer.toml has no cluster.zookeeper.address"),
        ("--microbatches 0", "train.microbatches: must be positive"),
    ],
)
def test_train_and_run_combine_options_alike(
    tmp_path: Path, command: str, subject: str, options: str, expected: str
) -> None:
    (tmp_path / "peer.toml").write_text("cluster.port = 7000")
    assert expected in fails(2, command, "--json", *options.split(), subject, cwd=tmp_path)


@pytest.mark.parametrize("count", ["--peers=2", "--workers=2:4"])
@pytest.mark.parametrize("cluster", ["--join=127.0.0.1:1", "--zookeeper=127.0.0.1:1"])
def test_train_refuses_to_start_peers_in_an_existing_cluster(
    tmp_path: Path, count: str, cluster: str
) -> None:
    assert "cluster.min_workers" in fails(2, "train", "iris", count, cluster, cwd=tmp_path)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["config", "check", "PIPE"], "it is a pipe, not a file"),
        (["config", "check", "/dev/zero"], "it is a device, not a file"),
        (["train", "iris", "--data", "PIPE", "--set=data.source=csv"], "it is a pipe, not a file"),
        (["predict", "PIPE", "rows.csv"], "it is a pipe, not a file"),
        (["worker", "--join", "127.0.0.1:1", "--secret-file", "PIPE"], "it is a pipe, not a file"),
    ],
)
def test_pipes_and_devices_are_not_read(
    tmp_path: Path, arguments: list[str], expected: str
) -> None:
    os.mkfifo(tmp_path / "pipe")
    given = [str(tmp_path / "pipe") if one == "PIPE" else one for one in arguments]
    assert expected in fails(2, *given, cwd=tmp_path)


def test_pipe_in_a_checkpoint_is_not_read(tmp_path: Path) -> None:
    (manifest := manifest_path(save(tmp_path, 1))).unlink()
    os.mkfifo(manifest)
    line = fails(StorageFailed.exit_code, "train", "--resume", ".", cwd=tmp_path)
    assert f"{manifest.name}: it is a pipe, not a file" in line


def test_forged_checkpoint_is_a_one_line_error(tmp_path: Path) -> None:
    directory = save(tmp_path, 48)
    manifest = json.loads((path := manifest_path(directory)).read_text())
    manifest["run"]["spec"]["attempt"] = 1 << 40
    path.write_bytes(forged(manifest))
    line = fails(2, "train", "--resume", str(directory), "--json", cwd=tmp_path)
    assert f"{path} is damaged ('run.spec.attempt': Input should be less than" in line


def test_each_config_error_gets_its_own_line(tmp_path: Path) -> None:
    (tmp_path / "bad.toml").write_text(
        '[model]\nlayers = [{units = 4}, {units = 0}]\n[data]\nsource = "digits"\n[train]\nepoch = 3\n'
    )
    done = run_in_process("paramserver", "config", "check", "bad.toml", cwd=tmp_path)
    assert done.returncode == 2
    lines = done.stderr.splitlines()
    assert any("bad.toml: model.layers.1.units: must be positive" in line for line in lines)
    assert any("bad.toml: train.epoch: unknown key" in line for line in lines)


def test_non_loopback_address_requires_a_secret(tmp_path: Path) -> None:
    options = ("--join", "127.0.0.1:9", "--listen", "0.0.0.0:0")
    done = run_in_process("paramserver", "start", *options, cwd=tmp_path, HOME=str(tmp_path))
    assert done.returncode == 2
    assert "no secret: copy ~/.paramserver-local.secret from the machine" in done.stderr
    assert not list(tmp_path.glob(".paramserver*"))
