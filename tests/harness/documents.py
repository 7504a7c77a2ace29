"""Reads the examples of the README and of the documentation, so that tests can execute them."""

import re

from tests.harness.process import ROOT

PROMPT = "$ "


def code_blocks(document: str, language: str) -> list[str]:
    """Return a document's fenced code blocks in ``language``."""
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / document).read_text(), re.DOTALL)


def readme_sections() -> dict[str, str]:
    """Return the text under each of the README's headings."""
    _, *parts = re.split(r"(?m)^#+ (.*)\n", (ROOT / "README.md").read_text())
    return dict(zip(parts[::2], parts[1::2], strict=True))


def readme_commands(heading: str) -> list[str]:
    """Return the lines that a reader types in one section of the README."""
    commands = []
    for language, code in re.findall(r"```(\w*)\n(.*?)```", readme_sections()[heading], re.DOTALL):
        lines = code.splitlines()
        if language == "console":
            commands += [line.removeprefix(PROMPT) for line in lines if line.startswith(PROMPT)]
        elif language not in ("diff", "python", "text"):
            commands += lines
    return commands


def readme_output() -> list[str]:
    """Return the lines that the README shows as the output of its first command."""
    (session,) = code_blocks("README.md", "console")
    return [line for line in session.splitlines() if not line.startswith((PROMPT, "..."))]
