"""pytest plugin that adds the slowest files to the report of ``--durations``."""

from collections import defaultdict

import pytest


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    """Print the files that took longest, which also reveals many short tests that add up."""
    if config.option.durations is None:
        return
    seconds: dict[str, float] = defaultdict(float)
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
    if not seconds:
        return
    terminalreporter.section(f"slowest files (all tests: {sum(seconds.values()):.0f}s)")
    files = sorted(seconds, key=seconds.__getitem__, reverse=True)
    for file in files[: config.option.durations or None]:  # 0 means all, as for the tests
        terminalreporter.line(f"{seconds[file]:.2f}s {file}")
