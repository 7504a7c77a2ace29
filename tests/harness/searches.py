"""Observes a search from outside its process, and checks its results."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

from tests.harness.process import run


def read_lines(path: Path) -> list[dict[str, Any]]:
    """Return the complete lines of a JSON Lines file that may be growing, or not exist yet."""
    text = path.read_text() if path.exists() else ""
    return [json.loads(line) for line in text.split("\n")[:-1]]


def ended(search: Path) -> list[int]:
    """Return the number of each outcome in a search's journal."""
    records = read_lines(search / "search.jsonl")
    return [one["number"] for one in records if one.get("status", "unfinished") != "unfinished"]


def training(search: Path) -> list[int]:
    """Return the numbers of the trials that have validated, and have no outcome yet."""
    logs = search.glob("trials/*/events.jsonl")
    begun = [log for log in logs if any(one["kind"] == "validation" for one in read_lines(log))]
    return sorted({int(log.parent.name) for log in begun} - set(ended(search)))


def check_finished(search: Path, result: dict[str, Any], trials: int) -> None:
    """Assert that each trial counts once, and that the best recipe reproduces its score and model."""
    numbers = list(range(1, trials + 1))
    assert (result["status"], result["resume"]) == ("done", None)
    assert sorted(ended(search)) == sorted(row["trial"] for row in result["trials"]) == numbers
    assert len({str([row[key] for key in result["keys"]]) for row in result["trials"]}) == trials
    rows = list(csv.DictReader((search / "trials.csv").read_text().splitlines()))
    assert (len(rows), float(rows[0]["score"])) == (trials, result["best"]["score"])
    assert (search / "search.png").read_bytes().startswith(b"\x89PNG")
    kept = {path.relative_to(search).parts[1] for path in search.glob("trials/**/*.safetensors")}
    assert kept == {str(result["best"]["trial"])}

    options = ("--peers", "1", "--output", "again", "--json")
    done = run(
        "paramserver", "train", str(search / "best.toml"), *options, cwd=search.parent, seconds=240
    )
    assert done.returncode == 0, done.stderr
    again = json.loads(done.stdout)
    validation = again["validation"]["best" if again["restored_epoch"] else "last"]
    assert validation["metrics"][result["metric"]] == result["best"]["score"]
    model = (search.parent / "again/model.safetensors").read_bytes()
    assert model == (search / "best.safetensors").read_bytes()
