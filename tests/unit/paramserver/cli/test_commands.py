"""The tree of commands: help pages, and usage errors with suggestions."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest

from nodes.cli.main import PARAMSERVER
from paramserver.cli.commands import Command, CommandGroup
from tests.harness.command import run_in_process


def walk(group: CommandGroup, prefix: str = "") -> Iterator[tuple[str, Command]]:
    """Yield every command with its words, such as "config check"."""
    for name, one in group.commands.items():
        if isinstance(one, CommandGroup):
            yield from walk(one, f"{prefix}{name} ")
        else:
            yield prefix + name, one


ALL = dict(walk(PARAMSERVER))


def run(program: str, *words: str) -> tuple[int, str, str]:
    """Return a program's exit code and what it printed."""
    done = run_in_process(program, *words)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize(
    ("words", "code"), [((), 2), (("--help",), 0), (("config",), 2), (("config", "--help"), 0)]
)
def test_help_is_printed_once(words: tuple[str, ...], code: int) -> None:
    ended, out, err = run("paramserver", *words)
    assert (ended, err) == (code, "")
    assert out.count("Usage:") == out.count("─ Options ─") == 1
    if "config" not in words:
        assert all(f"│ {name} " in out for name in PARAMSERVER.commands)


def test_the_list_of_commands_imports_none_of_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(Command, "load")
    assert run("paramserver", "--help")[0] == 0


@pytest.mark.parametrize("name", ALL)
def test_help_fits_80_columns(name: str) -> None:
    code, out, _ = run("paramserver", *name.split(), "--help")
    assert code == 0
    assert f"Usage: paramserver {name} " in out
    assert not re.search(r"--[\w-]*…", out), "an option's name is cut off"
    examples = out.partition(" Examples:")[2].strip().splitlines()
    assert all(line.strip().startswith(f"paramserver {name}") for line in examples), "it is wrapped"


def test_results_are_printed_as_json() -> None:
    def result(*words: str) -> Any:
        return json.loads(run("paramserver", *words, "--json")[1])

    assert "iris" in result("recipes")
    assert result("recipes", "iris")["data"]["source"] == "iris"
    assert result("config", "show", "iris", "--set", "train.epochs=7")["train"]["epochs"] == 7


def test_node_is_the_worker_command() -> None:
    node = run("node", "--help")[1]
    worker = run("paramserver", "worker", "--help")[1]
    options = [set(re.findall(r"--[\w-]+", text)) for text in (node, worker)]
    assert options[0] == options[1] | {"--version"}
    assert " node --join " in node
    code, _, err = run("node", "train", "digits")
    assert code == 2
    assert err.startswith("node: train: no such script; this command only starts a worker")


def test_options_are_grouped_by_heading() -> None:
    _, out, _ = run("paramserver", "train", "--help")
    general, _, rest = out.partition("─ Peers to start ─")
    peers, _, cluster = rest.partition("─ Running cluster ─")
    assert all(f" {one} " in general for one in ("--epochs", "--learning-rate", "--optimizer"))
    assert " --workers " in peers
    assert " --join " in cluster


def test_both_programs_print_the_version() -> None:
    ours, theirs = (run(one, "--version") for one in ("paramserver", "node"))
    assert ours == theirs
    assert ours[1].startswith("paramserver 0.")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("trian", "unknown command 'trian' (did you mean train?): see `paramserver --help`"),
        (
            "config chekc",
            "unknown command 'chekc' (did you mean check?): see `paramserver config --help`",
        ),
        (
            "train --epoch 3",
            "unknown option --epoch (did you mean --epochs?): see",
        ),
        (
            "train --momentum 3",
            "unknown option --momentum (set config keys with --set KEY=VALUE): see",
        ),
        (
            "train --compression int8",
            "unknown option --compression (use --set train.compression=VALUE): see",
        ),
        ("run --compression int8", "unknown option --compression (use --set train.compression="),
        ("run --local-steps a.py", "Invalid value for '--local-steps': must be auto or a number"),
        ("run --consistency asp a.py", "--consistency applies only to `train`: to let a script's"),
        ("recipes lenett", "unknown recipe 'lenett' (did you mean lenet?); available: "),
        (
            "config check digits --set epochs=3",
            "--set epochs: unknown key (did you mean train.epochs?)",
        ),
        ("config check --set cluster.adress=a", "--set cluster.adress: unknown key (did you mean"),
        ("config check digits --config a", "a: no such file"),
        ("train digits --optimizer adm", "command line: train.optimizer: must be one of sgd, mom"),
        ("train digits --learning-rate -1", "command line: train.learning_rate: must be a finite"),
        (
            "train --epochs x",
            "Invalid value for '--epochs': must be a valid integer: see",
        ),
        (
            "predict",
            "Missing argument 'MODEL' (as in `paramserver predict runs/NAME new.csv",
        ),
        (
            "train --resume",
            "--resume needs a value (as in `paramserver train --resume runs/NAME`)",
        ),
        (
            "train a --seed",
            "--seed needs a value (use --seed <int>): see",
        ),
        (
            "train iris 3",
            "unexpected argument 3 (as in `paramserver train digits --epochs 20`)",
        ),
        (
            "train iris seed=3",
            "unexpected argument seed=3 (set config keys with --set KEY=VALUE): see",
        ),
        (
            "drain a a:7000",
            "unexpected argument a:7000 (as in `paramserver drain NAME --join 127.0.0.1:7000`): see",
        ),
        ("worker a:7000", "a:7000: no such script; a cluster's address goes after --join"),
        (
            "--workers 3 train",
            "unknown option --workers (options go after the command): see",
        ),
        (
            "serve --embedded",
            "unknown option --embedded (to start a shard, use `paramserver start`)",
        ),
        ("predict m --listen 80", "unknown option --listen (to serve predictions, use "),
        ("runs list nowhere", "nowhere: no such directory"),
        ("attach NAME", "unknown command 'attach' (did you mean runs attach?)"),
        ("runs delete --join a:1", "Missing argument 'RUN'"),
        ("runs delete NAME --join 127.0.0.1:1", "this would delete the stored model, "),
        ("runs set train.batch_size=1 train.learning_rate=1", "expected [RUN] KEY=VALUE"),
        ("runs --join a:1 --zookeeper b:1", "--join and --zookeeper are mutually exclusive"),
    ],
)
def test_usage_error_is_one_line_with_a_suggestion(words: str, message: str) -> None:
    code, out, err = run("paramserver", *words.split())
    assert (code, out) == (2, "")
    assert err.count("\n") == 1
    assert err.startswith(f"paramserver: {message}")


def test_option_that_is_given_twice_is_reported() -> None:
    _, _, said = run("paramserver", "train", "--epochs", "1", "--seed=3", "--epochs=2", "--seed=3")
    assert said.splitlines()[:-1] == [
        "warning: --epochs is given twice: using '2', and ignoring '1'"
    ]
