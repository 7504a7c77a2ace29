from typing import Annotated, Any

import numpy as np
import pytest
from pydantic import Strict

from paramserver.config.documents import parse_document
from paramserver.config.loading import LoadedConfig, list_values, load
from paramserver.config.sections import PeerConfig, Section
from paramserver.errors import ConfigurationError


class Layer(Section):
    units: int
    kind: str = "dense"


class Config(PeerConfig):
    layers: Annotated[tuple[Layer, ...], Strict(False)] = ()
    size: int = 1
    label: str | int = 0


def lines(**layers: Any) -> list[str]:
    with pytest.raises(ConfigurationError) as caught:
        load(Config, **{"environ": {}, "name": "my.toml", **layers})
    assert caught.value.exit_code == 2
    assert str(caught.value).splitlines() == caught.value.detail["lines"]
    found: list[str] = caught.value.detail["lines"]
    return found


def loaded(**layers: Any) -> LoadedConfig[Config]:
    return load(Config, **{"environ": {}, "name": "my.toml", **layers})


def test_layer_precedence() -> None:
    layers: dict[str, Any] = {}
    assert loaded(**layers).config.cluster.port == 0
    assert loaded(**layers).provenance["cluster.port"] == "default"
    layers["document"] = {"cluster": {"port": 1}}
    assert loaded(**layers).config.cluster.port == 1
    assert loaded(**layers).provenance["cluster.port"] == "my.toml"
    layers["environ"] = {"PARAMSERVER_CLUSTER__PORT": "2"}
    assert loaded(**layers).config.cluster.port == 2
    assert loaded(**layers).provenance["cluster.port"] == "environment PARAMSERVER_CLUSTER__PORT"
    layers["sets"] = ["cluster.port=3"]
    assert loaded(**layers).config.cluster.port == 3
    assert loaded(**layers).provenance["cluster.port"] == "command line"
    layers["flags"] = {"cluster.port": 4, "cluster.host": None}
    assert loaded(**layers).config.cluster.port == 4
    assert loaded(**layers).provenance["cluster.host"] == "default"


def test_list_values_shows_each_source() -> None:
    rows = list_values(loaded(document={"layers": [{"units": 3}]}, sets=["device.select=1"]))
    assert ("layers.0.units", "3", "my.toml") in rows
    assert ("layers.0.kind", '"dense"', "default") in rows
    assert ("device.select", '"1"', "command line") in rows
    assert ("cluster.peers", "2", "default") in rows
    assert ("cluster.advertise", "none", "default") in rows


def test_a_wrong_value_names_source_key_and_value() -> None:
    document = {"cluster": {"port": -1}, "device": {"cores": 2.5}}
    assert lines(document=document) == [
        "my.toml: cluster.port: must not be negative, not -1",
        "my.toml: device.cores: must be an integer, not 2.5",
    ]
    assert lines(environ={"PARAMSERVER_CLUSTER__PORT": "x"}) == [
        "PARAMSERVER_CLUSTER__PORT: must be an integer, not 'x'"
    ]
    assert lines(sets=["cluster.timeout=0"]) == ["--set cluster.timeout: must be positive, not 0"]
    assert lines(flags={"cluster.port": 65536}) == [
        "command line: cluster.port: must be at most 65535, not 65536"
    ]


def test_numeric_string_is_parsed_only_from_the_environment() -> None:
    assert lines(document={"size": "3"}) == ["my.toml: size: must be an integer, not '3'"]
    assert loaded(environ={"PARAMSERVER_SIZE": "3"}).config.size == 3


@pytest.mark.parametrize(
    ("layers", "line"),
    [
        ({"document": {"sise": 1}}, "my.toml: sise: unknown key (did you mean size?)"),
        (
            {"document": {"cluster": {"prot": 1}}},
            "my.toml: cluster.prot: unknown key (did you mean cluster.port?)",
        ),
        (
            {"document": {"clustr": {"port": 1}}},
            "my.toml: clustr: unknown key (did you mean cluster?)",
        ),
        (
            {"sets": ["cluster.prot=1"]},
            "--set cluster.prot: unknown key (did you mean cluster.port?)",
        ),
        (
            {"document": {"layers": [{"units": 1, "unit": 2}]}},
            "my.toml: layers.0.unit: unknown key (did you mean layers.0.units?)",
        ),
        (
            {"environ": {"PARAMSERVER_CLUSTER__PROT": "1"}},
            "PARAMSERVER_CLUSTER__PROT: unknown key (did you mean cluster.port?)",
        ),
        (
            {"document": {"device": {"x": 1}}},
            "my.toml: device.x: unknown key (known: select, cores, memory, target_cpu, tune)",
        ),
        ({"sets": ["size"]}, "--set size: write it as key=value, such as train.epochs=3"),
        ({"document": {"cluster": 3}}, "my.toml: cluster: must be a table of keys, not 3"),
        ({"document": {"layers": [{}]}}, "my.toml: layers.0.units: missing"),
        (
            {"document": {"layers": [{"units": 1}]}, "sets": ["layers.1.units=3"]},
            "--set layers.1.units: layers only has indices 0 to 0",
        ),
    ],
)
def test_invalid_key_gives_a_one_line_error(layers: dict[str, Any], line: str) -> None:
    assert lines(**layers) == [line]


def test_cross_field_error_names_key_and_source() -> None:
    assert lines(sets=["cluster.timeout=0.0001"]) == [
        "--set cluster.timeout: must be at least 0.001, not 0.0001"
    ]
    assert lines(environ={"PARAMSERVER_CLUSTER__SHARDS": "2"}) == [
        "PARAMSERVER_CLUSTER__SHARDS: requires cluster.workers: set both"
    ]


def test_unrelated_variables_are_ignored_but_typos_are_not() -> None:
    others = {
        "PARAMSERVER_TEST_SESSION": "1",
        "PARAMSERVER_TRAIN__EPOCHS": "3",
        "PARAMSERVER_SIZE": "",
        "PATH": "/bin",
    }
    assert loaded(environ=others).config == Config()
    assert lines(environ={"PARAMSERVER_CLUSTR__PORT": "1"}) == [
        "environment PARAMSERVER_CLUSTR__PORT: clustr: unknown key (did you mean cluster?)"
    ]


def test_an_alias_sets_its_key() -> None:
    found = loaded(environ={"BASE": "5"}, aliases={"BASE": "size"})
    assert found.config.size == 5
    assert found.provenance["size"] == "environment BASE"


def test_an_element_of_a_list_can_be_set() -> None:
    document = {"layers": [{"units": 1}, {"units": 2}]}
    found = loaded(document=document, sets=["layers.1.units=7"])
    assert [layer.units for layer in found.config.layers] == [1, 7]
    assert found.provenance["layers.1.units"] == "command line"
    assert document["layers"][1]["units"] == 2
    whole = loaded(document=document, sets=["layers=[{units=9}]"])
    assert [layer.units for layer in whole.config.layers] == [9]


def test_toml_date_is_parsed_but_fails_validation() -> None:
    assert parse_document(b"a = 2024-01-01\n", "x")["a"].year == 2024
    assert lines(document=parse_document(b"size = 2024-01-01\n", "x"))[0].startswith(
        "my.toml: size"
    )


def test_key_that_is_given_twice_is_reported_once(capsys: pytest.CaptureFixture[str]) -> None:
    for _ in range(2):
        assert loaded(sets=["size=71", "size=72"], flags={"size": 73}).config.size == 73
    assert capsys.readouterr().err.splitlines() == [
        f"warning: size is given twice: using 73, and ignoring {size}" for size in (71, 72)
    ]
    assert loaded(sets=["cluster.port=74", "cluster={replicas=1}"]).config.cluster.port == 0
    assert "cluster.port is given twice" in capsys.readouterr().err


def test_options_that_agree_or_add_to_each_other_are_accepted(
    capsys: pytest.CaptureFixture[str],
) -> None:
    sets = ["size=2", "size=2", "cluster={replicas=1}", "cluster.port=7"]
    config = loaded(sets=sets, flags={"size": 2}, document={"size": 3}).config
    assert (config.size, config.cluster.replicas, config.cluster.port) == (2, 1, 7)
    assert not capsys.readouterr().err


def test_repeated_lists_arguments_and_json_keys_are_refused() -> None:
    with pytest.raises(ConfigurationError, match="layers: given twice"):
        loaded(sets=["layers=[]", "layers=[{units=2}]"])
    with pytest.raises(ConfigurationError, match=r"cluster\.port: given twice"):
        loaded(flags={"cluster": {"port": 1}, "cluster.port": 2})
    with pytest.raises(ConfigurationError, match="'port' is given twice"):
        parse_document(b'{"cluster": {"port": 1, "port": 2}}', "my.json", json_text=True)


def test_numpy_values_are_accepted_as_options() -> None:
    document = {"layers": [{"units": np.int32(3), "kind": np.str_("norm")}]}
    flags = {"size": np.int64(2), "cluster.insecure": np.True_, "cluster.timeout": np.float32(30)}
    config = loaded(document=document, flags=flags).config
    assert (config.size, config.cluster.insecure, config.cluster.timeout) == (2, True, 30)
    assert config.layers == (Layer(units=3, kind="norm"),)
