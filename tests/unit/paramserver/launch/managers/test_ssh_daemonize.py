"""The agent's start of a daemon, and its probes of other hosts."""

import socket
import threading
from pathlib import Path

from paramserver.launch.managers.ssh.daemonize import (
    LOCK_FILE,
    is_watched,
    start_daemon,
    watch_daemon,
)
from paramserver.launch.managers.ssh.probes import finds_token


def test_a_second_login_finds_the_first_daemon_until_that_has_exited(tmp_path: Path) -> None:
    command = ["/bin/sh", "-c", f"cat > {LOCK_FILE}; exec sleep 600"]
    for port in (20_000, 20_001):
        process = start_daemon(tmp_path, command, {}, str(port), ())
        assert process is not None
        watching = watch_daemon(tmp_path)
        try:
            assert start_daemon(tmp_path, command, {}, "1", ()) is None
            assert next(watching) == port
            assert is_watched(tmp_path)
        finally:
            process.kill()
            process.wait()
        assert list(watching) == []
        assert not is_watched(tmp_path)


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
