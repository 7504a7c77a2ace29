"""The command line of a script, which is ``FILE ARGS`` or ``-m MODULE ARGS``, as after ``python``."""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from paramserver.errors import UserError


@dataclass(frozen=True, slots=True)
class ScriptCommand:
    """A script and its arguments.

    Attributes:
        target: The path of the script's file, or the dotted name of its module.
        arguments: The script's own arguments.
        is_module: True if `target` names a module.
    """

    target: str
    arguments: tuple[str, ...]
    is_module: bool

    @classmethod
    def parse(cls, words: Sequence[str]) -> ScriptCommand:
        """Return the command that ``python`` would read from ``words``.

        Raises:
            UserError: ``-m`` is not followed by the name of a module.
        """
        if words[0] != "-m":
            return cls(words[0], tuple(words[1:]), is_module=False)
        if len(words) < 2 or os.sep in words[1] or not all(words[1].split(".")):
            raise UserError("-m needs the name of a module, such as package.train")
        return cls(words[1], tuple(words[2:]), is_module=True)

    @property
    def name(self) -> str:
        """The script's name without its directory, package or suffix."""
        return self.target.rpartition(".")[2] if self.is_module else Path(self.target).stem

    def find(self, directory: Path = Path()) -> Path | None:
        """Return the file that Python would execute in the working directory ``directory``, or None.

        Nothing is imported, not even a module's package, because the driver never runs the user's code.
        """
        if not self.is_module:
            file = directory / self.target
            return file if os.path.isfile(file) else None
        first, *others = self.target.split(".")
        spec = PathFinder.find_spec(first, [os.path.abspath(directory), *sys.path])
        if spec is None and first not in sys.modules:
            spec = importlib.util.find_spec(first)  # an editable installation has its own finder
        for name in others:
            spec = _find_submodule(spec, name)
        if spec is not None and spec.submodule_search_locations is not None:
            spec = _find_submodule(spec, "__main__")
        if spec is None or spec.origin is None or not os.path.isfile(spec.origin):
            return None
        return Path(spec.origin)

    def require_file(self) -> Path:
        """Return the result of `find`, or raise `UserError` if the script does not exist."""
        if (file := self.find()) is not None:
            return file
        if self.is_module:
            raise UserError(
                f"-m {self.target}: no such module, and no such package with a __main__.py: "
                "install it, or start in the directory that contains it"
            )
        raise UserError(f"{self.target}: no such file: pass the path of a Python script")


def _find_submodule(package: ModuleSpec | None, name: str) -> ModuleSpec | None:
    if package is None or package.submodule_search_locations is None:
        return None
    return PathFinder.find_spec(name, list(package.submodule_search_locations))
