"""All metrics of a script reach its events and its result, however fast its epochs are."""

from pathlib import Path

from tests.harness.numpy_scripts.runs import events, start

NAMES = ["准确率", "召回率", f"{'long/' * 20}accuracy@1", f"{'long/' * 20}accuracy@10"]
NAMES += [f"the accuracy of the class with the number {number}" for number in range(700)]
METRICS = {name: float(value) for value, name in enumerate(NAMES)}
EPOCHS = 20
SCRIPT = f"""
import numpy as np
from tests.harness.numpy_scripts.adapter import Model, NumpyRun

metrics = {METRICS!a}
run = NumpyRun(Model(1), microbatches=2)
for epoch in run.epochs({EPOCHS}):
    for batch in run.steps([np.ones((4, 1), np.float32)] * 2):
        for x in batch:
            run.backward(1.0, x.mean(0))
            run.log(**metrics)
        run.log(rare=np.nan if run.step % 2 else 0.5)
    run.log(**metrics)
"""


def test_hundreds_of_metrics_keep_their_names_and_values(tmp_path: Path) -> None:
    (tmp_path / "fit.py").write_text(SCRIPT)
    with start(tmp_path, "--workers", "2", "--output", "out", "fit.py") as running:
        code, result = running.finish()
    assert code == 0, running.stderr
    assert [event["metrics"] for event in events(tmp_path, "validation")] == [METRICS] * EPOCHS
    history = result["history"]
    for name, value in METRICS.items():
        assert history[name] == history[f"val_{name}"] == [value] * EPOCHS
    assert history["rare"] == [0.5] * EPOCHS
    assert running.stderr.count("'rare'") == 1
