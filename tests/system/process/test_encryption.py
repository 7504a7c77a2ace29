"""A shard and a client on two machines, with a man in the middle."""

import json
import re
import secrets
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.harness.certificates import Authority, invalid_certificates
from tests.harness.machines import FAR_ADDRESS, NEAR_ADDRESS, two_machines
from tests.harness.process import Running
from tests.harness.wire import SECRET
from tests.system.process.intercepted_client import PORT, STATUS_PORT


@pytest.mark.parametrize("kind", ["secret", pytest.param("certificates", marks=pytest.mark.long)])
def test_man_in_the_middle_learns_and_changes_nothing(kind: str, tmp_path: Path) -> None:
    for name, content in (("secret", SECRET), ("wrong", secrets.token_hex(32).encode())):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_bytes(content)
    site = Authority(tmp_path)
    invalid: list[dict[str, Any]] = [{"secret_file": "wrong"}, {"secret_file": ""}]
    invalid += [{"tls": dict(one)} for one in invalid_certificates(site, tmp_path).values()]
    if kind == "secret":
        valid: dict[str, Any] = {"secret_file": "secret"}
        options = ["--secret-file=secret"]
    else:
        valid = {"tls": dict(site.issue("client"))}
        options = [f"--set=cluster.tls.{key}={path}" for key, path in site.issue("shard")]
    keys = {
        "cluster.advertise": NEAR_ADDRESS,
        "cluster.timeout": 60,
        "device.select": "numpy",
        "status.host": FAR_ADDRESS,
        "status.port": STATUS_PORT,
    }
    command = ["start", "--embedded", "--name=private-peer", f"--listen={FAR_ADDRESS}:{PORT}"]
    command += [*options, *(f"--set={key}={value}" for key, value in keys.items())]
    (hidden := tmp_path / "hidden").mkdir()
    with (
        two_machines(hidden) as (near, far),
        Running("paramserver", *command, cwd=tmp_path, prefix=far) as shard,
    ):
        shard.wait_until(lambda: "others join" in shard.stderr)
        if kind == "secret":
            ask = ["status", "--token", f"--join={FAR_ADDRESS}:{PORT}", *options]
            with Running("paramserver", *ask, cwd=tmp_path) as status:
                token = status.process.communicate(timeout=60)[0].decode().strip()
            assert token not in shard.stderr
        else:
            (token,) = re.findall(r"/\?token=(\w+)", shard.stderr)
        job = {"valid": valid, "invalid": invalid, "token": token, "pid": shard.process.pid}
        arguments = ["tests.system.process.intercepted_client", json.dumps(job, default=str)]
        with Running(*arguments, cwd=tmp_path, prefix=near) as client:
            assert client.process.wait(100) == 0, client.stderr + shard.stderr
        assert "Traceback" not in shard.stderr


@pytest.mark.long
def test_commands_train_across_machines_with_certificates(tmp_path: Path) -> None:
    (hidden := tmp_path / "hidden").mkdir()
    site = Authority(tmp_path)
    address = f"{NEAR_ADDRESS}:{PORT}"
    env = {f"PARAMSERVER_CLUSTER__TLS__{key.upper()}": str(path) for key, path in site.issue("a")}
    env |= {"PARAMSERVER_DEVICE__SELECT": "numpy", "HOME": str(tmp_path)}
    with two_machines(hidden) as (near, far), ExitStack() as stack:

        def start(prefix: list[str], *words: str) -> Running:
            running = Running("paramserver", *words, cwd=tmp_path, prefix=prefix, **env)
            return stack.enter_context(running)

        shard = start(near, "start", "--embedded", "--listen", address)
        shard.wait_until(lambda: "others join" in shard.stderr)
        start(far, "worker", "--join", address)
        train = ("train", "digits", "--epochs", "1", "--json")
        for where in (("--join", address), ("--peers", "1")):  # the second has its own secret
            driver = start(near, *train, *where, "--set", "status.host=0.0.0.0")
            assert driver.finish(240)[1]["status"] == "done", driver.stderr
            assert "/?token=" in driver.stderr
        status = start(far, "status", "--join", address)
        assert status.process.wait(240) == 0, status.stderr
    assert not list(tmp_path.glob(".paramserver-*.secret"))
