"""A run takes the peers' configuration file."""

from pathlib import Path

import pytest

from nodes.builtin.recipe.loading import bundled_recipe_text, load_recipe
from paramserver.errors import ConfigurationError


def test_it_ranks_between_the_recipe_and_the_environment(tmp_path: Path) -> None:
    recipe = tmp_path / "mine.toml"
    recipe.write_text(bundled_recipe_text("digits") + '[cluster]\nname = "mine"\nmin_workers = 3')
    file = tmp_path / "cluster.toml"
    file.write_text('[cluster]\nname = "lab"\nport = 7\ntimeout = 20\nzookeeper.auth_file = "/a"')
    environ = {"PARAMSERVER_CLUSTER__TIMEOUT": "30"}
    cluster = load_recipe(recipe, peer_file=file, environ=environ).config.cluster
    assert (cluster.min_workers, cluster.name, cluster.timeout) == (3, "lab", 30)
    assert (cluster.port, cluster.zookeeper.auth_file) == (0, Path("/a"))


@pytest.mark.parametrize("key", ["launch.ssh.python", "cluster.timeout", "cluster.nmae"])
def test_an_error_names_the_file_and_the_key(tmp_path: Path, key: str) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text(f'{key} = "x"')
    with pytest.raises(ConfigurationError, match=f"{file}: {key}: "):
        load_recipe("digits", peer_file=file)
