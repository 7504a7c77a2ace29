"""`evaluate`, `predict` and `generate` explain wrong arguments."""

from __future__ import annotations

import csv
import os
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nodes.cli.model import evaluate, generate, predict
from nodes.errors import ModelError
from paramserver.errors import UserError
from tests.harness.command import error_line, run_in_process
from tests.harness.tables import build_model


def test_swapped_arguments_suggest_the_correct_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    rows = Path("my rows.csv")
    run = Path("clean")
    rows.write_text("a,b\n1,2\n")
    run.mkdir()
    (run / "model.safetensors").touch()
    for name, command in (("predict", predict), ("evaluate", evaluate)):
        for model in (run, run / "model.safetensors"):
            with pytest.raises(UserError) as caught:
                command(rows, model)
            assert str(caught.value) == (
                f"my rows.csv is not a model, but {model} is: the model comes first, as in "
                f"`paramserver {name} {model} 'my rows.csv'`"
            )
        with pytest.raises(ModelError, match=r"^my rows\.csv: .* not a model"):
            command(rows, rows)


def test_recipe_as_model_suggests_the_latest_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for command in (evaluate, generate, lambda model: predict(model, Path("x.csv"))):
        with pytest.raises(UserError) as caught:
            command(Path("digits"))
        assert str(caught.value) == (
            "digits is a recipe, not a run directory: run `paramserver train digits` first"
        )
    ages = {"digits-20260102-000000-ffff": 1, "digits-20260101-000000-0000": 2}
    for name, age in {**ages, "digits-rbm-20260103-000000-0000": 3}.items():
        (tmp_path / "runs" / name).mkdir(parents=True)
        (tmp_path / "runs" / name / "model.safetensors").touch()
        os.utime(tmp_path / "runs" / name / "model.safetensors", (age, age))
    (tmp_path / "runs/digits-20260104-000000-0000").mkdir()  # a run without a model
    for given in ("digits", "digits.toml"):
        with pytest.raises(UserError, match="its latest run is runs/digits-20260101-000000-0000$"):
            evaluate(Path(given))


def test_predictions_do_not_replace_their_data(tmp_path: Path) -> None:
    (data := tmp_path / "new.csv").write_text("a,b\n1,2\n")
    done = run_in_process("paramserver", "predict", "run", "new.csv", "-o", str(data), cwd=tmp_path)
    assert "would overwrite the data" in error_line(done, 2)


def test_kept_columns_keep_their_spelling(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = build_model(tmp_path, "x,class\n" + "1.5,a\n2.5,b\n" * 10).path
    (parts := tmp_path / "parts").mkdir()
    (parts / "2.csv").write_text("key,x,class\n007,1.50,a\n,2.5,a\n")
    (parts / "10.csv").write_text("key,x,class\n12345678901234567890,2.0,b\n")
    predict(model, parts)
    plain = capsys.readouterr().out.splitlines()
    predict(model, parts, keep=["key", "x"])
    keys = ["key,x", "007,1.50", ",2.5", "12345678901234567890,2.0"]
    assert capsys.readouterr().out.splitlines() == [*map(",".join, zip(keys, plain, strict=True))]
    for column, output in ("kee", None), ("class", None), ("key", tmp_path / "out.npy"):
        with pytest.raises(UserError, match="--keep|no column named"):
            predict(model, parts, output, keep=[column])


def test_kept_columns_are_not_rounded(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model = build_model(tmp_path, "x,class\n" + "1.5,a\n2.5,b\n" * 10).path
    cells = ["0.1", "12345678901234567891", "2024-01-02", "2024-01-02 03:04:05.123456789"]
    types = {
        "x": pa.float32(),
        "id": pa.decimal128(38),
        "day": pa.date32(),
        "at": pa.timestamp("ns"),
    }
    table = pa.table([[cell] for cell in cells], names=list(types)).cast(pa.schema(types))
    pq.write_table(table, tmp_path / "new.parquet")
    predict(model, tmp_path / "new.parquet", keep=list(types))
    assert capsys.readouterr().out.splitlines()[1].split(",")[:4] == cells


LIST_MODULES = """
import atexit, sys
atexit.register(lambda: print(*sys.modules))
from paramserver.__main__ import main
main()
"""
CLUSTER = {
    f"paramserver.{name}" for name in ("client", "cluster", "peer", "rpc", "scheduler", "shard")
}


@pytest.mark.parametrize(
    ("command", "unneeded"), [("predict . train.csv", "aiohttp"), ("train --help", "numpy")]
)
def test_commands_import_only_what_they_use(tmp_path: Path, command: str, unneeded: str) -> None:
    build_model(tmp_path, "x,y\n" + "1.5,a\n2.5,b\n" * 10)
    (tmp_path / "result.json").write_text('{"status": "done"}')
    words = [sys.executable, "-c", LIST_MODULES, *command.split()]
    done = subprocess.run(words, capture_output=True, text=True, check=True, cwd=tmp_path)
    modules = set(done.stdout.split())
    assert "nodes.cli" in modules
    assert not modules & {*CLUSTER, unneeded}


@pytest.mark.parametrize("name", ["out.csv", "out.npy"])
def test_only_earlier_predictions_are_replaced(tmp_path: Path, name: str) -> None:
    rows = "x,price\n" + "".join(f"{index},{index}.25\n" for index in range(40))
    model = build_model(tmp_path, rows, task="regression").path
    (data := tmp_path / "new.csv").write_text("x\n1\n")
    keep = ["x"] if name == "out.csv" else None  # which gives the header of the training data
    (output := tmp_path / name).write_text(rows)
    with pytest.raises(UserError, match=f"{name}.*--force"):
        predict(model, data, output, keep=keep)
    assert output.read_text() == rows
    predict(model, data, output, keep=keep, force=True)
    first = output.read_bytes()
    data.write_text("x\n1\n2\n")
    predict(model, data, output, keep=keep)
    assert len(output.read_bytes()) > len(first)
    output.write_text(rows)
    with pytest.raises(UserError, match="--force"):
        predict(model, data, output, keep=keep)


def test_formulas_are_escaped_and_numbers_are_not(tmp_path: Path) -> None:
    model = build_model(tmp_path, "x,class\n" + "1.5,=a\n2.5,=b\n" * 10).path
    cells = ["=1+1", "+49 30", "-1+1", "@a", "\t=1", "-5", "+1.5e-3", "-1,5", "a\r=1", "a=b"]
    pq.write_table(pa.table({"@key": cells, "x": [1.5] * 10}), data := tmp_path / "new.parquet")
    (output := tmp_path / "out.csv").write_text("class,p_=a,p_=b\n")  # as redirected from stdout
    predict(model, data, output, keep=["@key"])
    with output.open(newline="") as file:
        header, *rows = csv.reader(file)
    assert header == ["'@key", "class", "p_=a", "p_=b"]
    assert [row[0] for row in rows] == [*(f"'{cell}" for cell in cells[:5]), *cells[5:]]
    assert {row[1] for row in rows} <= {"'=a", "'=b"}
