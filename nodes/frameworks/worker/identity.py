"""Hashes the code and the arguments with which a worker has started, for the driver to compare."""

from __future__ import annotations

import importlib.util
import linecache
import os
import re
import site
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from types import ModuleType

from nodes.frameworks.command import ScriptCommand
from nodes.frameworks.description import MAX_MODULES, MAX_NAME_CHARS, Digest, ScriptIdentity
from paramserver.base import content_hash

FRAMEWORKS = ("torch", "jax", "flax", "optax", "transformers", "accelerate", "lightning", "numpy")
"""The packages whose versions are compared, if the script has imported them."""
_OWN_PACKAGES = ("nodes", "paramserver", "paramserver_kernels")
_OPTION = re.compile(r"--?[A-Za-z][\w.-]{0,40}(?==|$)|[A-Za-z][\w.]{0,40}(?==[^=])")
"""Matches the name in ``--name``, ``--name=value`` and ``name=value``."""


class UserCode:
    """The user's files that this process executes. Create it just before the script starts.

    Args:
        command: The script and its arguments.
        script: The absolute path of the script's file, whose executed text is in `linecache`.
        read: Returns the content of a file, as a new process of this worker would execute it.
    """

    def __init__(
        self, command: ScriptCommand, script: Path, read: Callable[[Path], bytes] = Path.read_bytes
    ) -> None:
        self._read = read
        self._arguments = command.arguments
        self._script = script
        self._package = command.target.partition(".")[0] if command.is_module else None
        self._started = time.time()
        self._search_path = [Path(entry).absolute() for entry in sys.path]
        self._files: dict[Path, Digest] = {}

    def identify(self) -> ScriptIdentity:
        """Return the identity of the script, with the modules that it has imported so far."""
        text = "".join(linecache.getlines(str(self._script)))
        modules = {"__main__": Digest(label=self._script.name, hash=_hash(text))}
        self._files = {self._script: modules["__main__"]}
        for name, file in islice(self._user_modules(), MAX_MODULES - 1):
            if (content := _hash_file(file, self._read)) is not None:
                depth = name.count(".") + (2 if file.stem == "__init__" else 1)
                label = "/".join(file.parts[-depth:])[-MAX_NAME_CHARS:]
                modules[name] = Digest(label=label, hash=content)
                self._files[file] = modules[name]
        versions = {
            name: str(getattr(sys.modules[name], "__version__", ""))
            for name in FRAMEWORKS
            if name in sys.modules
        }
        arguments = _hash_arguments(self._arguments)
        return ScriptIdentity(modules=modules, arguments=arguments, versions=versions)

    def describe_edit(self) -> str | None:
        """Return a message that names a file which has changed since `identify`, or None if none has.

        After such an edit, the driver would turn this worker away if it restarted.
        """
        for file, digest in self._files.items():
            if _hash_file(file, self._read) != digest.hash:
                return f"{digest.label} has changed since the run started"
        return None

    def _user_modules(self) -> Iterator[tuple[str, Path]]:
        """Yield the name and the file of each module that is neither installed nor generated."""
        libraries = [sysconfig.get_path("stdlib"), *site.getsitepackages()]
        prefixes = tuple(directory + os.sep for directory in libraries)
        for name, module in sys.modules.copy().items():
            if not issubclass(type(module), ModuleType) or len(name) > MAX_NAME_CHARS:
                continue
            # An ordinary access to an attribute would make a lazy module load itself.
            path = object.__getattribute__(module, "__dict__").get("__file__")
            package = name.partition(".")[0]
            if not isinstance(path, str) or not path.endswith(".py") or package in _OWN_PACKAGES:
                continue
            is_installed = path.startswith(prefixes) or re.search("/(site|dist)-packages/", path)
            if is_installed and package != self._package:
                continue
            file = Path(os.path.abspath(path))
            if file != self._script and not self._is_generated(file):
                yield name, file

    def _is_generated(self, file: Path) -> bool:
        """Return True for a file that was written during this process, or is temporary or cached."""
        try:
            if self._started <= file.stat().st_mtime <= time.time():
                return True
        except OSError:
            return True
        if file.parent in self._search_path:
            return False
        for scratch in (Path(tempfile.gettempdir()), Path(os.path.expanduser("~/.cache"))):
            if file.is_relative_to(scratch):
                # A cluster manager may unpack the user's whole project into such a directory.
                folder = scratch / file.relative_to(scratch).parts[0]
                return not any(entry.is_relative_to(folder) for entry in self._search_path)
        return False


def _hash(text: str) -> str:
    return content_hash(text.rstrip("\n").encode(errors="backslashreplace"))[:16]


def _hash_file(file: Path, read: Callable[[Path], bytes]) -> str | None:
    """Return the hash of a source file's text, whatever its line endings; None if it is unreadable."""
    try:
        return _hash(importlib.util.decode_source(read(file)))
    except OSError, SyntaxError, UnicodeError:
        return None


def _hash_arguments(arguments: Sequence[str]) -> list[Digest]:
    """Hash each argument, since it may be a secret, and label it with the name of its option."""
    digests = []
    open_option = ""  # the previous argument, if this one may be its value
    for argument in arguments:
        match = _OPTION.match(argument)
        if match is None or (open_option and not argument.startswith("--")):
            label = open_option
        else:
            label = match.group()
        digests.append(Digest(label=label, hash=_hash(argument)))
        open_option = label if label == argument else ""
    return digests
