"""Settings that have become options again mean the same."""

from nodes.run.options import non_default_keys
from nodes.run.settings import RunSettings
from paramserver.config.layers import to_options
from paramserver.config.loading import load


def test_options_flags_and_keys() -> None:
    values = {"--join": "a:1", "--insecure": True, "--verbose": False, "--run": None, "a.b": False}
    assert to_options(values) == ["--join", "a:1", "--insecure", "--set", "a.b=false"]
    assert to_options({"--set": ["a=1", "b=2"]}) == ["--set", "a=1", "--set", "b=2"]


def test_nested_keys_survive_the_round_trip() -> None:
    launch = {"slurm": {"partition": "7", "setup": ["a b"]}, "spark": {"conf": {"x.y": 4}}}
    settings = RunSettings.model_validate({"launch": launch})
    sets = to_options(non_default_keys("launch", settings.launch))[1::2]
    assert load(RunSettings, sets=sets, environ={}).config == settings
