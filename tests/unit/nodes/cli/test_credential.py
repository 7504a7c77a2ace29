"""``paramserver credential``, and the errors for files that are mixed up."""

import json
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from paramserver import connect_sync
from paramserver.config import StatusConfig, accepted_secrets, read_credential, read_status_tokens
from paramserver.errors import UserError
from tests.harness.command import run_in_process
from tests.harness.keyrings import OLD, write_secrets

SECRET_FILE = ".paramserver-local.secret"


def issue(home: Path, arguments: str) -> CompletedProcess[str]:
    write_secrets(home / SECRET_FILE, [OLD])
    return run_in_process("paramserver", "credential", *arguments.split(), cwd=home, HOME=str(home))


def test_credential_has_neither_the_secret_nor_the_status_token(tmp_path: Path) -> None:
    path = tmp_path / "a.credential"
    for role, options in (("reader", ""), ("writer", "--access writer")):
        assert json.loads(issue(tmp_path, f"a --json {options}").stdout)["access_role"] == role
        credential = read_credential(path)
        assert accepted_secrets(credential) == (credential.grant.derive_key(OLD, "local"),)
    for hidden in (OLD.decode(), OLD.hex(), *read_status_tokens(StatusConfig(), OLD)()):
        assert hidden not in path.read_text()
    assert credential.endorsements[0].key not in repr(credential)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("../a", "invalid name"),
        ("a --access admin", "--access"),
        ("a --days nan", "--days"),
        ("a --set cluster.name=other", "--secret-file"),
        ("a --output missing/a", "cannot write"),
        (f"a --output {SECRET_FILE}", "exists"),
    ],
)
def test_bad_arguments(arguments: str, cause: str, tmp_path: Path) -> None:
    done = issue(tmp_path, arguments)
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert cause in done.stderr


def test_a_credential_in_place_of_its_path_is_not_quoted(tmp_path: Path) -> None:
    issue(tmp_path, "a")
    text = (tmp_path / "a.credential").read_text()
    for content in text, text.replace("\n", ""), text.encode(), json.loads(text):
        with pytest.raises(UserError, match=r"^credential_file must be [a-z, ]+$"):
            connect_sync("127.0.0.1:1", credential_file=content)


def test_wrong_files_are_named_before_connecting(tmp_path: Path) -> None:
    issue(tmp_path, "a")
    credential = tmp_path / "a.credential"
    secret = tmp_path / SECRET_FILE
    credential.write_text(credential.read_text().replace("BEGIN PRIVATE", "BEGIN"))
    for cause, options in {
        "a credential, not the secret": {"secret_file": credential},
        "not a credential": {"credential_file": secret},
        "not both": {"credential_file": credential, "secret_file": secret},
        "issued for cluster 'local'": {"credential_file": credential, "cluster": "other"},
        "damaged": {"credential_file": credential},
    }.items():
        with pytest.raises(UserError, match=cause):
            connect_sync("127.0.0.1:1", **options)
