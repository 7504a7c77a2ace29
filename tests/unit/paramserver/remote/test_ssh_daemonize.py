"""The agent's start of a daemon, and its probes of other hosts."""

import fcntl
import os
import signal
import socket
import threading
from pathlib import Path

import pytest

from paramserver.remote.ssh import daemonize
from paramserver.remote.ssh.daemonize import (
    CACHED_FOLDER,
    act_on_run,
    announce_port,
    daemon_directory,
    is_watched,
    start_daemon,
    watch_daemon,
)
from paramserver.remote.ssh.probes import finds_token


def test_a_second_login_finds_the_first_daemon_until_that_has_exited(tmp_path: Path) -> None:
    command = ["/bin/sh", "-c", "exec sleep 600"]
    for port in (20_000, 20_001):
        process = start_daemon(tmp_path, command, {}, str(port), ())
        assert process is not None
        watching = watch_daemon(tmp_path)
        try:
            assert start_daemon(tmp_path, command, {}, "1", ()) is None
            announce_port(tmp_path, port)
            assert next(watching) == port
            assert is_watched(tmp_path)
        finally:
            process.kill()
            process.wait()
        assert list(watching) == []
        assert not is_watched(tmp_path)


def test_a_frozen_daemon_is_deleted_with_its_descendants_and_later_its_cached_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(daemonize, "EXIT_TIMEOUT", 1.0)
    directory = daemon_directory("run-1", "host")
    cache = tmp_path / "entries"
    for name in ("own", "shared", "other", "tmp-" + "0" * 16):
        (cache / name).mkdir(parents=True)
        (cache / name / "lock").touch()
    for name in ("own", "shared", "evicted"):
        (directory / CACHED_FOLDER / name).symlink_to(cache / name)
    command = ["/bin/sh", "-c", "setsid sleep 600 & kill -STOP $$"]
    process = start_daemon(directory, command, {}, "", ())
    assert process is not None
    os.waitpid(process.pid, os.WUNTRACED)
    assert act_on_run("run-1", "host", "check", 0.0)
    assert not act_on_run("run-1", "another", "purge", 0.0)

    act_on_run("run-1", "host", "delete", 0.0)
    assert process.wait(10) == -signal.SIGKILL
    assert not act_on_run("run-1", "host", "check", 0.0)
    assert not directory.exists()
    assert (cache / "own").exists()
    with (cache / "shared/lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        act_on_run("run-2", "host", "purge", 0.0)
    assert {path.name for path in cache.iterdir()} == {"shared", "other"}


def test_another_machine_with_the_same_address_is_not_mistaken_for_a_host() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def greet() -> None:
            for token in (b"ours", b"else"):
                with listener.accept()[0] as connection:
                    connection.sendall(token)

        thread = threading.Thread(target=greet)
        thread.start()
        found = [finds_token(*listener.getsockname(), "ours") for _ in range(2)]
        thread.join()
    assert found == [True, False]
