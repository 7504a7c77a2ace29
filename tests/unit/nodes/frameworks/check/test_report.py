"""How ``paramserver doctor --report`` judges a run that has finished."""

import json
import math

import pytest

from nodes.frameworks.check import report
from paramserver.monitor import Findings
from paramserver.training import Result


@pytest.mark.parametrize(
    ("error", "kills", "hosts", "named"),
    [
        (0.03, 1, ["me@box"], "float16"),
        (math.nan, 1, [], "float16"),
        (0.001, 0, [], "loss of a worker"),
        (0.001, 1, ["box", "box-2"], "box-2"),
        (0.001, 1, ["box.a.org", "box.b.org"], "has not trained"),
        (0.001, 2, [], "2 peers have died"),
    ],
)
def test_finishing_is_not_enough(
    monkeypatch: pytest.MonkeyPatch, error: float, kills: int, hosts: list[str], named: str
) -> None:
    worker = {"name": "box-worker-0", "device": "GPU", "plain": {}, "unsupported": {}}
    document = {"workers": [worker], "together": {"float16": {"error": error, "step_seconds": 1}}}
    measured = report.Measurements.model_validate_json(json.dumps(document))
    result = Result("", "", "done", replaced_peers=kills)
    monkeypatch.setattr(report, "_train", lambda *_: (result, measured))
    findings = Findings(print)
    report.check_training(findings, hosts, [])
    assert {named in problem.what for problem in findings.problems} == {True}
