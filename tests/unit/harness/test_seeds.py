"""The session's seed determines the random numbers of every test."""

import os
import subprocess
import sys

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.process import ROOT


def test_hypothesis_draws_the_same_examples_every_time() -> None:
    @settings(max_examples=10)
    @given(number=st.integers())
    def draw(drawn: list[int], number: int) -> None:
        drawn.append(number)

    first = list[int]()
    second = list[int]()
    draw(first)
    draw(second)
    assert first == second


def test_hypothesis_follows_the_seed_in_ci_too() -> None:
    # Hypothesis looks for a CI service when it is imported, so this needs a new process.
    code = "import hypothesis, tests.harness.plugin; assert not hypothesis.settings().derandomize"
    environment = os.environ | {"CI": "true"}
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=environment, check=True, timeout=60)
