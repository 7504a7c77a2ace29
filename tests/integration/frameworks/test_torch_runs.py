"""PyTorch scripts under `paramserver run`: equal to plain PyTorch, and unaffected by failures."""

import re
from pathlib import Path

import pytest

from tests.harness.process import ROOT, run
from tests.harness.scripts import PATIENCE, train, train_with_faults

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.timeout(900)]

SCRIPT = Path(__file__).with_name("torch_models.py")


@pytest.mark.parametrize(
    "name", [pytest.param("mlp", marks=pytest.mark.long), "cnn", "transformer"]
)
def test_a_run_matches_pytorch_and_is_bit_identical_under_faults(name: str, tmp_path: Path) -> None:
    torch = pytest.importorskip("torch")
    from safetensors.torch import load_file

    from tests.integration.frameworks import torch_models as models

    calm = train(tmp_path, "--peers", "1", "--output", "calm", str(SCRIPT), name)
    reference = models.build(models.MODELS[name])
    models.train_plain(reference)
    final = torch.load(tmp_path / "final.pt")
    difference = models.largest_difference(final, reference.model)
    print(f"{name}: the largest difference from PyTorch is {difference:.2g}")
    assert difference < 1e-4

    loaded = models.build(models.MODELS[name]).model
    keys = loaded.load_state_dict(load_file(tmp_path / "calm/model.safetensors"), strict=False)
    assert (keys.missing_keys, keys.unexpected_keys) == (["mask"] * (name == "transformer"), [])
    assert models.largest_difference(final, loaded) == 0

    (tmp_path / "final.pt").unlink()
    disturbed = train_with_faults(tmp_path, SCRIPT, name)
    assert (calm["steps"], calm["examples"]) == (50, 1550)
    assert (disturbed["steps"], disturbed["examples"]) == (50, 1550)
    files = [(tmp_path / run / "model.safetensors").read_bytes() for run in ("calm", "disturbed")]
    assert files[0] == files[1]
    assert models.largest_difference(torch.load(tmp_path / "final.pt"), loaded) == 0


def test_the_documented_example(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    example = ROOT / "examples/pytorch_digits.py"
    for document in ("README.md", "docs/how-to/pytorch.md"):
        (diff,) = re.findall(r"```diff\n(.*?)```", (ROOT / document).read_text(), re.DOTALL)
        assert diff.count("\n+") < 5
        for part in diff.split(" ...\n"):
            assert re.sub(r"(?m)^(-.*\n|.)", "", part) in example.read_text()
    done = run("paramserver", "run", "--peers", "2", str(example), cwd=tmp_path, seconds=PATIENCE)
    assert done.returncode == 0, done.stderr
    (accuracy,) = re.findall(r"accuracy ([\d.]+)", done.stdout + done.stderr)
    assert float(accuracy) > 0.88
    assert (tmp_path / "digits.pt").exists()
