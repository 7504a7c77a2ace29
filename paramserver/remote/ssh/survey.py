"""Prepares a run's hosts, and finds out how many workers they can run and how they can be reached."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterable, Sized
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextvars import copy_context
from dataclasses import replace
from itertools import chain

from paramserver.base import echo, join_first, pluralize
from paramserver.config import SshConfig
from paramserver.errors import NotReady, TryAgain
from paramserver.launch import LOCALHOST, LOOPBACK, Packages, SurveyedHost
from paramserver.remote.ssh.connection import (
    LOGIN_TIMEOUT,
    OWN_PYTHON,
    AgentConnection,
    Message,
    log_in,
)
from paramserver.remote.ssh.installer import PYTHON
from paramserver.remote.ssh.requirements import (
    essential_packages,
    missing_requirements,
)
from paramserver.remote.ssh.wheel import own_wheel


class _CrossCheck:
    """Lets the logins of a survey, each on its own thread, test their hosts against each other."""

    def __init__(self, names: Iterable[str]) -> None:
        self._tokens = {name: secrets.token_hex(8) for name in names if name != LOCALHOST}
        self._targets: dict[str, list[list[object]]] = {}
        self._reached: dict[str, list[list[object]] | None] = {}

    def token(self, name: str) -> str | None:
        """Return the token by which other hosts recognize a host, or None if none will probe it."""
        return self._tokens.get(name) if len(self._tokens) > 1 else None

    def run(self, name: str, connection: AgentConnection, described: Message) -> str | None:
        """Probe the other hosts, and return this one's first address that all of them reach."""
        own = [[*one, self._tokens[name]] for one in described["listening"]]
        self._targets[name] = own
        self._wait_for_all(self._targets, connection)
        connection.send("reach", targets=[*chain.from_iterable(self._targets.values())])
        self._reached[name] = connection.wait_for("reached")["targets"]
        self._wait_for_all(self._reached, connection)
        reports = [report for report in self._reached.values() if report is not None]
        return next((str(one[0]) for one in own if all(one in report for report in reports)), None)

    def finish(self, name: str) -> None:
        """Record that a host's login has ended, so that the other hosts stop waiting for it."""
        if name in self._tokens:
            self._targets.setdefault(name, [])
            self._reached.setdefault(name, None)

    def _wait_for_all(self, reports: Sized, connection: AgentConnection) -> None:
        # Every other login has its own time limit, and calls `finish` however it ends.
        while len(reports) < len(self._tokens):
            connection.receive()


def survey_hosts(
    config: SshConfig, packages: Packages, advertise: str | None
) -> list[SurveyedHost]:
    """Prepare all hosts in parallel, and tell the user about each. Blocks.

    Args:
        config: The settings, which name the hosts.
        packages: What the hosts must install.
        advertise: This machine's address as the hosts see it, if the user has set one.

    Returns:
        The hosts in their given order, without those that have failed.

    Raises:
        NotReady: No host is ready.
    """
    names = list(dict.fromkeys(config.hosts))
    found: dict[str, SurveyedHost] = {}
    stop = threading.Event()
    own_wheel()  # before the threads, which would each read it

    check = _CrossCheck(names)

    def survey(name: str) -> SurveyedHost:
        try:
            with log_in(name, config, LOGIN_TIMEOUT, stop) as connection:
                return _survey(name, connection, config, packages, advertise, check)
        finally:
            check.finish(name)

    with ThreadPoolExecutor(len(names), "ssh") as threads:
        try:
            waiting = {threads.submit(copy_context().run, survey, name): name for name in names}
            for future in as_completed(waiting):
                name = waiting.pop(future)
                try:
                    found[name] = future.result()
                except (NotReady, TryAgain) as error:
                    if not waiting and not any(host.is_ready for host in found.values()):
                        raise NotReady(f"no host is ready; {name}: {error}") from None
                    if isinstance(error, TryAgain):
                        echo(f"warning: {name} is unreachable, and joins when it answers: {error}")
                        found[name] = SurveyedHost(name)
                    else:
                        echo(f"warning: {name} is left out: {error}")
        finally:
            stop.set()
    return [found[name] for name in names if name in found]


def prepare_host(
    name: str, connection: AgentConnection, config: SshConfig, packages: Packages, *, warn: bool
) -> None:
    """Provide a host with the run's software. With ``warn``, name its versions that are not the run's.

    Raises:
        NotReady: The installation failed, or an existing Python lacks an essential package.
        TryAgain: The connection was lost.
    """
    if name == LOCALHOST:
        return
    installed = connection.prepare(packages, config, lambda text: echo(f"{name}: {text}"))
    missing = missing_requirements(packages, installed)
    if missing and not essential_packages().isdisjoint(missing):
        raise NotReady(
            f"{config.python} lacks {join_first(missing, 30)}: install that there, or unset "
            "launch.ssh.python"
        )
    differences = [f"no {package}" for package in missing] + [
        f"{package} {installed[package]} instead of {version}"
        for package, version in packages.versions.items()
        if installed.get(package) not in (None, version)
    ]
    if differences and warn:
        if installed[PYTHON] != OWN_PYTHON:  # the usual cause
            differences.insert(0, f"Python {installed[PYTHON]} instead of {OWN_PYTHON}")
        echo(f"warning: {name} has {join_first(differences, 30)}")


def describe_host(name: str, described: Message) -> SurveyedHost:
    """Convert an agent's reply to ``describe``. The host's address has not been tested."""
    address = next(iter(described["addresses"]), LOOPBACK)
    return SurveyedHost(
        name,
        is_ready=True,
        cores=described["cores"],
        gpu_variable=described["gpu_variable"],
        gpus=tuple(described["gpus"]),
        address=None if name == LOCALHOST else address,
    )


def _survey(
    name: str,
    connection: AgentConnection,
    config: SshConfig,
    packages: Packages,
    advertise: str | None,
    check: _CrossCheck,
) -> SurveyedHost:
    if connection.noise:
        echo(f"{name}: ignoring the output of its shell profile ({connection.noise[:60]})")
    prepare_host(name, connection, config, packages, warn=True)
    token = check.token(name)
    connection.send("describe", token=token)
    described = connection.wait_for("described")
    host = describe_host(name, described)
    resources = f"{pluralize(host.cores, 'core')} and {pluralize(len(host.gpus), 'GPU')}"
    echo(f"{name}: ready, with {resources}")
    if name == LOCALHOST:
        return host
    if described["kills_at_logout"]:
        echo(
            f"warning: {name} trains only while this machine is logged in there: set "
            "KillUserProcesses=no in its /etc/systemd/logind.conf"
        )
    if token is not None:
        host = replace(host, address=check.run(name, connection, described))
    driver = advertise or described["client"]
    if not driver:
        is_direct = False
    elif config.tunnel is None:
        is_direct = connection.is_direct(driver, advertised=advertise is not None)
    else:
        is_direct = not config.tunnel
    return replace(host, driver=driver if is_direct else None)
