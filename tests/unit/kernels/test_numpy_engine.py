"""The NumPy engine shows floating-point errors in its results, and never as warnings."""

from contextlib import nullcontext
from typing import Any

import numpy as np
import pytest

from paramserver_kernels import verify
from paramserver_kernels.factory import open_engine


@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_real_nan_is_in_the_result(*, is_recorded: bool) -> None:
    engine = open_engine("numpy")
    a, b, out = (engine.staging((2, 2)) for _ in range(3))
    a.put(np.array([[np.inf, 1], [3e38, 1]], np.float32))
    b.put(np.array([[0, 2], [1, 1]], np.float32))
    with engine.recording() if is_recorded else nullcontext(lambda: None) as replay:
        engine.matmul(a.array, b.array, out.array)
    replay()
    np.testing.assert_array_equal(out.host, [[np.nan, np.inf], [1, np.inf]])
    assert np.geterr()["invalid"] == "warn", "the caller keeps its own warnings"


@pytest.mark.parametrize(
    ("function", "check"),
    [
        ("matmul", "matmul tn"),
        ("matmul", "attention"),
        ("tensordot", "convolution of 3 channels"),
        ("einsum", "grouped_convolution"),
    ],
)
def test_a_flag_beside_a_finite_result_is_ignored(
    monkeypatch: pytest.MonkeyPatch, function: str, check: str
) -> None:
    """OpenBLAS may compute with stale data in vector lanes whose results it then discards."""
    original = getattr(np, function)
    calls = []

    def flagging(*args: Any, **kwargs: Any) -> Any:
        calls.append(np.float32(np.inf) * np.float32(0))
        return original(*args, **kwargs)

    monkeypatch.setattr(np, function, flagging)
    assert verify.check(open_engine("numpy"), check) < 1e-4
    assert calls
