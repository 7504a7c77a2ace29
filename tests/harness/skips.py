"""pytest plugin for ``--strict-skips``, which turns every unexpected skip into a failure."""

from collections.abc import Generator

import pytest

ALLOWED_SKIPS = {
    # Parametrized over all devices, but meaningful only on some of them.
    "has no inline device": "only PoCL has an inline device",
    "a GPU's context is never shared": "context sharing applies only to CPU devices",
    "has no per-buffer limit": "one buffer may fill the device's whole memory",
    "does not fail commands that wait": "the driver does not propagate event errors",
    "non-CPU devices always use the reference": "optimizer kernels run only on CPU devices",
    "the kernels for GPUs have one tiling": "GPU kernels are not autotuned",
    "this host has a device beside PoCL's": "needs a host without other OpenCL devices",
    "not under Oclgrind": "runs only in the Oclgrind stage of --all",
    # Depend on the privileges or the kernel of the CI machine, which the scripts cannot install.
    "root ignores permissions": "CI runs as root",
    "NO SMALL DISK": "needs unprivileged user namespaces",
    "NO NETWORK OF ONE'S OWN": "needs network namespaces",
    "NO USER WITHOUT AN ENTRY": "needs the right to switch users",
    "no IPv6": "containers often have no IPv6",
    "NO SYSTEMD-ANALYZE": "containers often have no systemd",
    "NO PTXAS": "NVIDIA's assembler is not free software, so the scripts do not install it",
}
"""Fragments of the skip messages that are acceptable in CI, each with its justification.

A missing OpenCL device, browser, ZooKeeper server, data set or Python package must never be listed.
"""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--strict-skips", action="store_true", help="fail on any unexpected skip")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _reject_unexpected_skip(report, item.config)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _reject_unexpected_skip(report, collector.config)
    return report


def _reject_unexpected_skip(
    report: pytest.TestReport | pytest.CollectReport, config: pytest.Config
) -> None:
    # An xfail also counts as skipped, but its longrepr is not a (path, line, message) tuple.
    if config.option.strict_skips and report.skipped and isinstance(report.longrepr, tuple):
        message = report.longrepr[2]
        if not any(fragment in message for fragment in ALLOWED_SKIPS):
            report.outcome = "failed"
            report.longrepr = f"{message} (not in ALLOWED_SKIPS of tests/harness/skips.py)"
