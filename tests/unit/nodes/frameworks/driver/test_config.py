"""A script's run refuses settings that would have no effect."""

import pytest

from nodes.frameworks.driver.config import load_script_config
from paramserver.errors import ConfigurationError


@pytest.mark.parametrize(
    ("sets", "message"),
    [
        (["train.local_steps=5"], 'train.local_steps.*requires mode "diloco"'),
        (["diloco.grace=9"], 'diloco.grace.*requires mode "diloco"'),
        (["train.compression=int8", "train.top_k_density=0.2"], "requires train.compression"),
        (["mode=diloco", "train.microbatches=2"], "pass microbatches= to prepare"),
        (["mode=average"], "mode.*diloco"),
    ],
)
def test_settings_without_an_effect_are_refused(sets: list[str], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        load_script_config(sets, {})
