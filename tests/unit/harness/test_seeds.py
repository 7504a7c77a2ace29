"""The session's seed determines the random numbers of every test."""

from hypothesis import given, settings
from hypothesis import strategies as st


def test_hypothesis_draws_the_same_examples_every_time() -> None:
    @settings(max_examples=10)
    @given(number=st.integers())
    def draw(drawn: list[int], number: int) -> None:
        drawn.append(number)

    first, second = list[int](), list[int]()
    draw(first)
    draw(second)
    assert first == second
