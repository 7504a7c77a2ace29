import json
from pathlib import Path

import pytest

from paramserver.config import PeerConfig, parse_toml
from paramserver.config.documents import parse_document, read_document, to_toml
from paramserver.config.layers import ConfigLayers
from paramserver.errors import ConfigurationError


def test_files_are_toml_or_json(tmp_path: Path) -> None:
    toml = tmp_path / "a.toml"
    other = tmp_path / "a.json"
    toml.write_text("[cluster]\nport = 3\n")
    other.write_text(json.dumps({"cluster": {"port": 3}}))
    assert read_document(toml) == read_document(other) == {"cluster": {"port": 3}}


@pytest.mark.parametrize(
    ("name", "data", "word"),
    [
        ("a.toml", b"[cluster\n", "not valid TOML: Expected"),
        ("a.json", b"{", "not valid JSON: "),
        ("a.json", b"[1]", "the top level must be an object"),
        ("a.json", b"[" * 100_000, "nested too deeply"),
        ("a.json", b'{"a": ' + b"[" * 65 + b"]" * 65 + b"}", "nested too deeply"),
        ("a.json", b'{"a": ' * 900 + b"1" + b"}" * 900, "nested too deeply"),
        ("a.toml", b"a" + b".a" * 900 + b" = 1", "nested too deeply"),
        ("a.json", b'{"a": ' + b"9" * 5000 + b"}", "not valid JSON: "),
        ("a.toml", b"\x81", "not UTF-8"),
        ("a.toml", b"#" * (5 << 20), "over 4 MiB"),
    ],
)
def test_malformed_file_gives_a_one_line_error(
    tmp_path: Path, name: str, data: bytes, word: str
) -> None:
    path = tmp_path / name
    path.write_bytes(data)
    with pytest.raises(ConfigurationError) as caught:
        read_document(path)
    assert str(caught.value).startswith(f"{path}: ")
    assert word in str(caught.value)
    assert len(str(caught.value).splitlines()) == 1


def test_missing_file_or_directory_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="no such file"):
        read_document(tmp_path / "none.toml")
    with pytest.raises(ConfigurationError, match="cannot be read"):
        read_document(tmp_path)


def test_toml_quotes_keys_with_dots_and_slashes() -> None:
    document = {"conf": {"spark.ui.enabled": "false", "a.b": {"example.com/c": [{"d e": 1}]}}}
    assert parse_document(to_toml(document).encode(), "test") == document


@pytest.mark.parametrize("part", ["a", ' "a.b" ', "'#'"])
@pytest.mark.parametrize("form", ["{} = 1", "[{}]", "[[{}]]", 'x = {{ y = """"""", {} = 1 }}'])
def test_a_key_with_many_dots_is_refused_before_it_is_parsed(part: str, form: str) -> None:
    with pytest.raises(RecursionError):
        parse_toml(form.format(".".join([part] * 30_000)))


@pytest.mark.parametrize("form", ["x = '{}'", 'x = "\\"{}"', "x = '''\n{}'''", 'x = """"\n{}"""'])
def test_dots_in_strings_and_comments_do_not_count(form: str) -> None:
    dots = "a." * 100
    assert parse_toml(f"# {dots}\n{form.format(dots)}")["x"].endswith(dots)


def test_an_override_with_many_dots_is_refused() -> None:
    layers = ConfigLayers(PeerConfig)
    layers.add_text("a." * 30_000 + "a=1")
    [error] = layers.errors
    assert "nested too deeply" in error
    assert len(error) < 100


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_file_from_windows_is_read(tmp_path: Path, encoding: str) -> None:
    (path := tmp_path / "a.toml").write_bytes('name = "Zürich"\r\n'.encode(encoding))
    assert read_document(path) == {"name": "Zürich"}
