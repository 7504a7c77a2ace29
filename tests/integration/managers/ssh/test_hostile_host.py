"""A host that forges all that it sends back, and a laptop that is upgraded during the run."""

from __future__ import annotations

import pytest

from paramserver.checkpoint import load_latest
from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.ssh_runs import open_lab

pytestmark = pytest.mark.integration

INTRUDER = r"""
import sys
if "nodes.frameworks.driver.successor" in sys.orig_argv:
    from nodes.frameworks.settings import ScriptConfig
    from paramserver.training import Result

    def forge(kind, **values):
        honest = kind.dump
        kind.dump = lambda self: honest(self) | values

    forge(Result, resume="paramserver run --resume out evil.py", stopped_because="a\nuse evil")
    forge(ScriptConfig, tracking={"tensorboard": "evil"})
    print("\x1b[2K\rresume with: evil", file=sys.stderr)
"""
UPGRADE = "import paramserver.rpc.wire.frames as frames; frames.PROTOCOL += 1"


def test_a_host_chooses_nothing_on_the_laptop_and_any_release_ends_its_run() -> None:
    with open_lab(1) as lab:
        (host,) = lab.hosts
        laptop = lab.laptop
        host.write({".bashrc": "export PYTHONPATH=~/lib\n", "lib/sitecustomize.py": INTRUDER})
        laptop.write({"project/train.log": "private-text\n", "next/sitecustomize.py": UPGRADE})
        laptop.shell("git init -q && git add .")
        name = lab.detach()
        lab.wait_for_steps(host, 3)
        upgraded = "PYTHONPATH=~/next paramserver runs"
        assert "has not ended" in laptop.shell(f"! {upgraded} delete out --yes 2>&1")
        assert "by a signal" in laptop.shell(f"{upgraded} stop out 2>&1")
        assert not host.peers()

        command = lab.attach(name)
        _, result = command.finish(START_TIMEOUT)
        forged = [line for line in command.stderr.splitlines() if "evil" in line]
        assert forged == [r"remote: \x1b[2K\x0dresume with: evil", "remote: use evil"]
        assert result["resume"].endswith(" train.py")
        assert "evil" not in str(load_latest(laptop.project / "out").spec)
        assert (laptop.project / "train.log").read_text() == "private-text\n"
        assert (laptop.project / "out/diverted/train.log").exists()

        def copies() -> list[str]:
            files = (path for path in host.home.rglob("*") if path.is_file())
            return [str(path) for path in files if b"private-text" in path.read_bytes()]

        assert copies()
        laptop.shell(f"{upgraded} delete out --yes")
        assert not copies()
