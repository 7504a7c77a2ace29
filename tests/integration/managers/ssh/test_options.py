"""The settings at which OpenSSH arrives from the user's configuration and the run's options."""

import shutil
import subprocess
from pathlib import Path

import pytest

from paramserver.remote.ssh.options import ssh_options

pytestmark = pytest.mark.integration


@pytest.mark.skipif(shutil.which("ssh") is None, reason="needs ssh")
@pytest.mark.parametrize(("host", "connect", "alive"), [("slow", 90, 40), ("plain", 10, 5)])
def test_users_configuration_wins_except_that_it_forwards_no_credentials(
    host: str, connect: int, alive: int, tmp_path: Path
) -> None:
    (tmp_path / "config").write_text(
        "ForwardAgent yes\nForwardX11 yes\nHost slow\nConnectTimeout 90\nServerAliveInterval 40\n"
    )
    options, seconds = ssh_options(host, ["-F", str(tmp_path / "config"), "-A", "-K"], 60)
    used = set(subprocess.check_output(["ssh", "-G", *options, host], text=True).splitlines())
    assert {f"connecttimeout {connect}", f"serveraliveinterval {alive}"} <= used
    assert {"forwardagent no", "forwardx11 no"} <= used
    assert "gssapidelegatecredentials yes" not in used
    assert seconds == connect
