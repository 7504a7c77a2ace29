import pytest

from paramserver_kernels import measure as measuring
from paramserver_kernels import verify
from paramserver_kernels.engine.interface import Engine


@pytest.mark.heavy
def test_every_kernel_family_is_measured(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(measuring, "CASE_DURATION", 0.001)
    monkeypatch.setattr(measuring, "MATMUL_SHAPES", ((16, 16, 16),))
    figures = list(measuring.measure(engine))
    assert {figure.family for figure in figures} == {
        "launch",
        "matmul",
        "elementwise",
        "loss",
        "optimizer",
    }
    assert all(figure.value > 0 for figure in figures)
    assert str(figures[0]).startswith("launch pipelined: ")


@pytest.mark.long  # the other files test the kernels; this test finds false alarms of the doctor
@pytest.mark.heavy
def test_a_working_device_passes_every_check(engine: Engine) -> None:
    errors = {name: verify.check(engine, name) for name in verify.CHECKS}
    assert {name: error for name, error in errors.items() if error > verify.TOLERANCE} == {}
