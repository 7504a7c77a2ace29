"""A keyring follows its file through a rotation, and no bad file takes a needed secret from it."""

import traceback
from itertools import pairwise
from pathlib import Path

import pytest

from paramserver.config.keyring import Keyring
from paramserver.errors import ConfigurationError
from tests.harness.keyrings import NEW, OLD, PHASES, new_keyring, write_secrets


@pytest.mark.parametrize(
    ("before", "after"), list(pairwise(PHASES)), ids=["add", "switch", "remove"]
)
def test_half_written_file_is_harmless(
    tmp_path: Path, before: tuple[bytes, ...], after: tuple[bytes, ...]
) -> None:
    keyring = new_keyring(tmp_path / "secret", before)
    text = b"\r\n".join(after) + b"\n\n"
    for size in range(len(text) + 1):
        keyring.path.write_bytes(text[:size])
        keyring.reload()
        assert keyring.secrets[0] in (before[0], after[0])
        assert {before[0], after[0]} <= {*keyring.secrets}
    assert (keyring.secrets, keyring.problem) == (after, "")


def test_bad_file_is_ignored_and_reported_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    keyring = new_keyring(path := tmp_path / "secret", [OLD])
    for damage, words in (
        (lambda: path.chmod(0o644), "accessible to other users"),
        (path.unlink, "No such file"),
        (lambda: write_secrets(path, [NEW]), "lacks the secret in use"),
    ):
        caplog.clear()
        damage()
        keyring.reload()
        keyring.reload()
        assert keyring.secrets == (OLD,)
        assert words in keyring.problem
        assert caplog.text.count(words) == 1
    write_secrets(path, [OLD, NEW])
    keyring.reload()
    assert (keyring.secrets, keyring.problem) == ((OLD, NEW), "")


def test_kubernetes_volume_is_followed_from_any_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kubelet updates a Secret by pointing the link ``..data`` to a new directory."""

    def publish(version: str, secrets: list[bytes]) -> None:
        (tmp_path / version).mkdir()
        write_secrets(tmp_path / version / "secret", secrets)
        (tmp_path / "..staged").symlink_to(version)
        (tmp_path / "..staged").replace(tmp_path / "..data")

    publish("first", [OLD])
    (tmp_path / "secret").symlink_to("..data/secret")
    monkeypatch.chdir(tmp_path)
    keyring = Keyring(Path("secret"))
    monkeypatch.chdir("/")
    publish("second", [OLD, NEW])
    keyring.reload()
    assert keyring.secrets == (OLD, NEW)


@pytest.mark.parametrize("secret", ["5f" * 32, "5f" * 200, "Qk+7" * 9 + "/Zm9vYg="])
def test_a_secret_in_place_of_its_file_is_not_quoted(secret: str) -> None:
    with pytest.raises(ConfigurationError, match="not its content") as caught:
        Keyring(Path(secret))
    assert secret[:8] not in "".join(traceback.format_exception(caught.value))
