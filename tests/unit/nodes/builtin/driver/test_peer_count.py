"""The number of peers that a local run chooses for itself."""

from __future__ import annotations

import string
import tomllib
from pathlib import Path
from typing import Any

import pytest

from nodes.builtin.driver.peer_count import choose_peers
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import bundled_recipe_text
from tests.harness.cluster import plan_of, recipe_of


def mlp(layers: int, units: int, batch_size: int = 1024) -> dict[str, Any]:
    return {"model__layers": [*[{"units": units}] * layers, {}], "train__batch_size": batch_size}


DEEP = mlp(110, 96)
WIDE = mlp(4, 2048)
LSTM = {
    "model__input_shape": [64, 1],
    "model__layers": [{"type": "lstm", "units": 200}, {}],
    "train__batch_size": 64,
}


@pytest.mark.parametrize(
    ("changes", "cores", "gpus", "peers"),
    [
        pytest.param({}, 64, 0, 1, id="a small model"),
        pytest.param({}, 64, 4, 1, id="a small model on GPUs"),
        pytest.param(WIDE, 2, 0, 1, id="large layers use all cores"),
        pytest.param(WIDE, 512, 0, 2, id="but not any number of them"),
        pytest.param({**WIDE, "device__cores": 2}, 8, 0, 4, id="peers of a given size"),
        pytest.param(DEEP, 2, 0, 2, id="many small layers"),
        pytest.param(LSTM, 2, 0, 2, id="many time steps"),
        pytest.param(DEEP, 1, 0, 1, id="one core"),
        pytest.param(DEEP, 64, 1, 1, id="one GPU"),
        pytest.param(DEEP, 64, 0, 4, id="each peer needs enough work"),
        pytest.param(mlp(60, 512, 32), 8, 0, 1, id="few examples for the parameters"),
        pytest.param({**DEEP, "train__microbatches": 6}, 64, 0, 3, id="equal shares"),
        pytest.param({"consistency": "asp"}, 1, 0, 2, id="asp"),
        pytest.param({"mode": "delta", "train__local_steps": 2}, 64, 0, 2, id="local steps"),
    ],
)
def test_a_run_gets_the_peers_that_pay_for_its_model(
    changes: dict[str, Any], cores: int, gpus: int, peers: int
) -> None:
    assert choose_peers(plan_of(recipe_of(**changes)).task, cores, gpus) == peers


@pytest.mark.parametrize(("name", "peers"), [("charlm-transformer", 1), ("charlm-lstm", 2)])
def test_the_language_models_get_the_documented_peers_on_two_cores(
    name: str, peers: int, tmp_path: Path
) -> None:
    text = tmp_path / "input.txt"
    text.write_text(string.printable[:65] * 100)  # as many characters as Tiny Shakespeare has
    values = tomllib.loads(bundled_recipe_text(name))
    values["data"]["path"] = str(text)
    task = plan_of(Recipe.model_validate(values)).task
    assert choose_peers(task, cores=2, gpus=0) == peers
