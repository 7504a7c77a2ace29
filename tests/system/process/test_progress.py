"""The progress display, run on a pseudo-terminal and rendered by a minimal terminal emulator."""

from __future__ import annotations

import fcntl
import io
import json
import os
import re
import select
import signal
import struct
import subprocess
import sys
import termios
from itertools import chain, pairwise
from pathlib import Path
from unittest import mock

import pytest
from rich.console import Console

from paramserver.monitor.events.progress_bar import _Content, _Display
from tests.harness.process import THROTTLED_ENV, Running, environment, signal_all, wait_for_exit

pytestmark = pytest.mark.usefixtures("no_orphans")

SIZE = ("COLUMNS", "LINES")  # these override the terminal's size
TOKENS = re.compile(r"\x1b\[([?\d;]*)([A-Za-z])|([\r\n])|([^\x1b\r\n])", re.DOTALL)


class Screen:
    """A terminal emulator that wraps long lines and reflows them on resize.

    Supports what the display uses: carriage return, line feed, cursor up, erase line and colors.
    """

    def __init__(self, columns: int) -> None:
        self.columns = columns
        self.rows: list[list[str]] = [[]]
        self.wrapped: set[int] = set()  # rows that wrap onto the next
        self.row = self.column = 0

    def feed(self, text: str) -> None:
        """Render terminal output."""
        for arguments, command, control, letter in TOKENS.findall(text):
            if letter:
                self._put(letter)
            elif control == "\r":
                self.column = 0
            elif control == "\n":
                self._down()
            elif command == "A":
                assert self.row >= int(arguments), "the cursor leaves the screen"
                self.row -= int(arguments)
            elif command == "K":
                assert arguments == "2"
                self.rows[self.row] = []
                self.wrapped.discard(self.row)
            else:
                assert command == "m", f"an unknown sequence: {arguments}{command}"

    def _put(self, letter: str) -> None:
        if self.column == self.columns:
            self.wrapped.add(self.row)
            self._down()
            self.column = 0
        row = self.rows[self.row]
        row.extend(" " * (self.column + 1 - len(row)))
        row[self.column] = letter
        self.column += 1

    def _down(self) -> None:
        self.row += 1
        if self.row == len(self.rows):
            self.rows.append([])

    def resize(self, columns: int) -> None:
        """Reflow all lines to the new width."""
        starts = [0, *(row + 1 for row in range(len(self.rows)) if row not in self.wrapped)]
        lines = [list(chain(*self.rows[a:b])) for a, b in pairwise(starts)]
        last = len(self.rows) - 1
        assert self.row == last, "the cursor is at the end"
        self.columns = columns
        self.rows = []
        self.wrapped = set()
        for line in lines:
            for start in range(0, max(len(line), 1), columns):
                self.rows.append(line[start : start + columns])
                if start + columns < len(line):
                    self.wrapped.add(len(self.rows) - 1)
        self.row = len(self.rows) - 1
        self.column = len(self.rows[-1])

    def lines(self) -> list[str]:
        """Return the rows as text."""
        return ["".join(row).rstrip() for row in self.rows]


class InTerminal(Running):
    """A command running on its own pseudo-terminal."""

    def __init__(self, *arguments: str, cwd: Path, columns: int) -> None:
        self.terminal, theirs = os.openpty()
        self.screen = Screen(columns)
        self.raw = ""
        self._resize(columns)
        # Exit without keeping the status page open, unless a test overrides this.
        variables = {
            "PARAMSERVER_STATUS__LINGER": "0",
            **environment(TERM="xterm-256color", **THROTTLED_ENV),
        }
        self.process = subprocess.Popen(
            [sys.executable, "-m", *arguments],
            cwd=cwd,
            env={name: value for name, value in variables.items() if name not in SIZE},
            preexec_fn=lambda: os.login_tty(theirs),
        )
        os.close(theirs)

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        self.hang_up()

    @property
    def stderr(self) -> str:
        """What the terminal shows now."""
        self._read()
        return "\n".join(self.screen.lines())

    def _read(self) -> None:
        while self.terminal >= 0 and select.select([self.terminal], [], [], 0)[0]:
            try:
                text = os.read(self.terminal, 1 << 16).decode(errors="ignore")
            except OSError:  # the other side is closed
                return
            self.raw += text
            self.screen.feed(text)

    def _resize(self, columns: int) -> None:
        fcntl.ioctl(self.terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 50, columns, 0, 0))

    def resize(self, columns: int) -> None:
        """Resize the terminal at a moment when nothing is being written."""
        self.signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WNOWAIT)
        self._read()
        self._resize(columns)
        self.screen.resize(columns)
        self.signal(signal.SIGCONT)

    def type(self, text: str) -> None:
        """Type into the terminal."""
        os.write(self.terminal, text.encode())

    def hang_up(self) -> None:
        """Close the terminal."""
        if self.terminal >= 0:
            os.close(self.terminal)
            self.terminal = -1

    def end(self, seconds: float = 60.0) -> int:
        """Wait for the command to exit while reading its output; return the exit code."""
        while wait_for_exit([self.process.pid], 0.05):
            self._read()
            seconds -= 0.05
            assert seconds > 0, self.stderr
        self._read()
        return self.process.wait()


ENDLESS = ("paramserver", "train", "digits", "--epochs", "100000", "--output", "out")


def test_terminal_shows_progress_until_the_run_ends(tmp_path: Path) -> None:
    arguments = [*ENDLESS, "--shards", "1", "--workers", "2", "--set", "cluster.timeout=5"]
    with InTerminal(*arguments, cwd=tmp_path, columns=120) as running:
        running.wait_until(lambda: re.search(r"lr 0.0\d  2 workers", running.stderr) is not None)
        epoch_end = r"\nepoch \d+/100000  step [\d,]+  loss "  # even the first may be skipped
        running.wait_until(lambda: re.search(epoch_end, running.stderr) is not None)
        # Frozen and not killed: the run would replace it within a moment.
        os.kill(running.children()["worker-1"], signal.SIGSTOP)
        running.wait_until(lambda: "1 worker, evicted worker-1" in running.stderr)
        # A frame that is half drawn when the width changes may stay behind, so this comes first.
        assert sum("━" in line for line in running.stderr.splitlines()) <= 1, "stale progress bar"
        running.resize(70)
        running.wait_until(
            lambda: re.search(r"\n  1 worker, evicted worker-1", running.stderr) is not None
        )
        running.type("\x03")
        assert running.end() == -signal.SIGINT
        lines = [line for line in running.stderr.splitlines() if line]
        raw = running.raw
    epoch_lines = [line for line in lines if line.startswith("epoch")]
    assert re.fullmatch(
        r"epoch \d+/100000  step [\d,]+  loss .*  accuracy .*  [\d.]+ s", epoch_lines[-1]
    )
    lines = [line for line in lines if line not in epoch_lines]
    assert max(map(len, lines)) <= 80
    start = lines.index("stopping gracefully; interrupt again to stop immediately")
    assert any(line.startswith("worker-1 was evicted: ") for line in lines[:start])
    frame = [" ".join(line.split()[:2]) for line in lines[start + 1 : start + 4]]
    assert frame[:2] == ["stopped in", f"loss {lines[start + 2].split()[1]}"]
    assert frame[2] == "1 worker,"
    assert lines[start + 4].startswith("stopped after ")
    resume, *advice = lines[lines.index("model: out/model.safetensors") + 1 :]
    assert resume == "resume with: paramserver train --resume out"
    assert not advice, "a run of seconds gets none"
    assert "\x1b[?25l" not in raw, "the cursor must never be hidden"
    events = [json.loads(line) for line in (tmp_path / "out/events.jsonl").read_text().splitlines()]
    epochs = [one["epoch"] for one in events if one["kind"] == "epoch"]
    assert epochs == list(range(1, len(epochs) + 1))
    assert [one["worker"] for one in events if one["kind"] == "evicted"] == ["worker-1"]
    assert (events[-1]["kind"], events[-1]["status"]) == ("end", "stopped")


def test_narrowing_the_terminal_leaves_no_stale_frame() -> None:
    output = io.StringIO()
    console = Console(file=output, force_terminal=True, width=120, _environ={"TERM": "xterm"})
    content = _Content()
    content.script_status = "x" * 100
    display = _Display(content, console)
    display.auto_refresh = False
    screen = Screen(120)
    with mock.patch.object(console, "show_cursor"), display:
        for columns in (120, 70):
            screen.resize(columns)
            console.width = columns
            display.print(f"at {columns}")
            screen.feed(output.getvalue().replace("\n", "\r\n"))
            output.seek(0)
            output.truncate()
    assert screen.lines()[:2] == ["at 120", "at 70"]
    assert sum("xxx" in line for line in screen.lines()) == 1


@pytest.mark.long
def test_typed_line_closes_the_status_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PARAMSERVER_STATUS__LINGER", "600")
    command = ("paramserver", "train", "iris", "--epochs", "1", "--output", "out")
    with InTerminal(*command, cwd=tmp_path, columns=100) as running:
        running.wait_until(lambda: "status page open for 600 s" in running.stderr)
        running.type("ls\n")
        assert running.end() == 0


def test_second_ctrl_c_leaves_the_cursor_on_a_new_line(tmp_path: Path) -> None:
    with InTerminal(*ENDLESS, cwd=tmp_path, columns=80) as running:
        running.wait_until(lambda: "examples/s" in running.stderr)
        children = list(running.children().values())
        os.kill(children[0], signal.SIGSTOP)
        running.type("\x03")
        running.wait_until(lambda: "stopping gracefully" in running.stderr)
        running.type("\x03")
        assert running.end() == -signal.SIGINT
        assert running.stderr.splitlines()[-1] == "exiting immediately"
        assert running.screen.column == 0
        signal_all(children, signal.SIGCONT)
        assert wait_for_exit(children, 30.0) == []


def test_terminal_hangup_stops_the_run_gracefully(tmp_path: Path) -> None:
    with InTerminal(*ENDLESS, cwd=tmp_path, columns=80) as running:
        running.wait_until(lambda: "examples/s" in running.stderr)
        running.hang_up()
        assert running.end() == -signal.SIGHUP
    result = json.loads((tmp_path / "out/result.json").read_text())
    assert (result["status"], result["error"]) == ("stopped", None)
    assert (tmp_path / "out/model.safetensors").exists()
