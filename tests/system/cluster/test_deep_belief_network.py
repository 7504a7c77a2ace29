"""The network of Deeplearning4j's scaleout page learns, with the settings of the migration guide."""

from pathlib import Path

from tests.harness.cluster import recipe_of, train


async def test_continuous_deep_belief_network_with_hardtanh_learns_digits(tmp_path: Path) -> None:
    hidden = [{"units": units, "activation": "hardtanh"} for units in (200, 100, 50)]
    recipe = recipe_of(
        model={"layers": [*hidden, {}]},
        pretrain={"method": "rbm", "visible": ["continuous", "gaussian", "gaussian"]},
        train={"epochs": 20, "batch_size": 100, "learning_rate": 0.01, "momentum": 0.9},
        data__standardize="min_max",
    )
    result, _ = await train(recipe, tmp_path, both=1)
    assert result.metrics["accuracy"] > 0.85
