"""Both executables: identical subcommands, help output, and suggestions for typos."""

from __future__ import annotations

import sys

import pytest

from nodes.cli.main import ALIASES, COMMANDS, main

ALL = {name: command for group in COMMANDS.values() for name, command in group.items()}


def run(capsys: pytest.CaptureFixture[str], program: str, *words: str) -> tuple[int, str, str]:
    """Run a program in this process; return its exit code and what it printed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", [program, *words])
        with pytest.raises(SystemExit) as ended:
            main(program)
    out, err = capsys.readouterr()
    assert isinstance(ended.value.code, int)
    return ended.value.code, out, err


@pytest.mark.parametrize("program", ["paramserver", "node"])
@pytest.mark.parametrize(
    ("words", "code"), [((), 2), (("--help",), 0), (("config",), 2), (("config", "--help"), 0)]
)
def test_help_is_printed_once(
    capsys: pytest.CaptureFixture[str], program: str, words: tuple[str, ...], code: int
) -> None:
    ended, out, err = run(capsys, program, *words)
    assert (ended, err) == (code, "")
    assert out.count("Usage:") == out.count("Options:") == 1
    assert out.endswith("\n")
    if "config" not in words:
        assert all(f"\n  {name}" in out for name in ALL)


@pytest.mark.parametrize("name", [*ALL, "start"])
def test_both_programs_have_every_command(capsys: pytest.CaptureFixture[str], name: str) -> None:
    ours, theirs = (run(capsys, program, name, "--help") for program in ("paramserver", "node"))
    assert ours[0] == theirs[0] == 0
    assert f"Usage: paramserver {name} " in ours[1]
    assert not set("{}") & set(ours[1].splitlines()[0])
    if name == "start":
        ours, theirs = (run(capsys, one, ALIASES[one]["start"], "--help") for one in ALIASES)
        assert ours[1] != theirs[1]
    else:
        assert theirs[1] == ours[1].replace("paramserver", "node")


def test_options_are_grouped_by_heading(capsys: pytest.CaptureFixture[str]) -> None:
    _, out, _ = run(capsys, "paramserver", "train", "--help")
    general, _, rest = out.partition("\nPeers to start:\n")
    peers, _, cluster = rest.partition("\nRunning cluster:\n")
    assert all(f"  {one} " in general for one in ("--epochs", "--learning-rate", "--optimizer"))
    assert "  --workers " in peers
    assert "  --join " in cluster
    assert "\nExamples:\n  paramserver train digits" in cluster


def test_both_programs_print_the_version(capsys: pytest.CaptureFixture[str]) -> None:
    ours, theirs = (run(capsys, one, "--version") for one in ("paramserver", "node"))
    assert ours == theirs
    assert ours[1].startswith("paramserver 0.")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("trian", "unknown command 'trian' (did you mean train?): see `node --help`"),
        ("config chekc", "unknown command 'chekc' (did you mean check?): see `node config --help`"),
        (
            "train --epoch 3",
            "unknown option --epoch (did you mean --epochs?): see `node train --help`",
        ),
        (
            "train --momentum 3",
            "unknown option --momentum (set config keys with --set KEY=VALUE): see `node train --help`",
        ),
        ("train --mode diloco", "unknown option --mode (use --set mode=VALUE): see `node train"),
        ("run --compression int8", "unknown option --compression (use --set train.compression="),
        ("recipes lenett", "unknown recipe 'lenett' (did you mean lenet?); available: "),
        (
            "config check digits --set epochs=3",
            "--set epochs: unknown key (did you mean train.epochs?)",
        ),
        ("config check --set cluster.adress=a", "--set cluster.adress: unknown key (did you mean"),
        ("config check digits --config a", "pass either a RECIPE or --config with a"),
        ("train digits --optimizer adm", "command line: train.optimizer: must be one of sgd, mom"),
        ("train digits --learning-rate -1", "command line: train.learning_rate: must be a finite"),
        ("train --epochs x", "Invalid value for '--epochs': must be a valid integer: see `node"),
        (
            "predict",
            "Missing argument 'MODEL' (as in `node predict runs/NAME new.csv -o predictions.csv`)",
        ),
        (
            "train --resume",
            "--resume needs a value (as in `node train --resume runs/NAME`): see `node train",
        ),
        (
            "train a --output",
            "--output needs a value (use --output <path>): see `node train --help`",
        ),
        (
            "train iris 3",
            "unexpected argument 3 (as in `node train digits --epochs 20`): see `node train",
        ),
        (
            "train iris seed=3",
            "unexpected argument seed=3 (set config keys with --set KEY=VALUE): see `node",
        ),
        (
            "drain a a:7000",
            "unexpected argument a:7000 (as in `node drain NAME --join 127.0.0.1:7000`): see",
        ),
        ("worker a:7000", "a:7000: no such script; a cluster's address goes after --join"),
        ("--workers 3 train", "unknown option --workers (options go after the command): see `node"),
        ("runs nowhere", "nowhere: no such directory"),
    ],
)
def test_usage_error_is_one_line_with_a_suggestion(
    capsys: pytest.CaptureFixture[str], words: str, message: str
) -> None:
    code, out, err = run(capsys, "node", *words.split())
    assert (code, out) == (2, "")
    assert err.count("\n") == 1
    assert err.startswith(f"node: {message}")
