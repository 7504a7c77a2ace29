"""Generated peer names contain the host and the role, and are valid names."""

from __future__ import annotations

import re
import socket

import pytest

from paramserver.base.identity import new_identity
from paramserver.coordination.layout import is_name


@pytest.mark.parametrize(
    ("host", "begins"),
    [
        ("gpubox", "gpubox-worker-"),
        ("gpubox.lab.example.org", "gpubox-worker-"),
        ("10.0.0.5", "10.0.0.5-worker-"),
        ("", "peer-worker-"),
        ("...", "peer-worker-"),
        ("Jörgs Rechner", "J-rgs-Rechner-worker-"),
        ("x" * 300, "x" * 48 + "-worker-"),
    ],
)
def test_generated_name_has_host_and_role(
    monkeypatch: pytest.MonkeyPatch, host: str, begins: str
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    name = new_identity(None, "worker").name
    assert name.startswith(begins)
    assert re.fullmatch("[0-9a-f]{6}", name.removeprefix(begins))
    assert is_name(name)
    assert new_identity(None, "worker").name != name
    assert new_identity("mine", "worker").name == "mine"
