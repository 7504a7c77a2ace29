"""Finds the images or videos under a directory, and their classes and splits by its layout."""

from __future__ import annotations

import functools
import os
import re
import sys
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from nodes.builtin.data.blocks.manifest import SplitName
from nodes.builtin.data.images.file_types import is_image, is_video
from nodes.errors import DataError
from paramserver.base import echo, join_first, pluralize

_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+")
_SPLIT_WORD = re.compile(
    r"(?:(?P<train>train|training|trn)|(?P<test>test|testing|tst|holdout)"
    r"|(?P<validation>val|valid|validate|validation|validating|dev|eval|evaluation))"
    r"(?:s|set|data|dataset|images|imgs)?"
)


@dataclass(frozen=True)
class LabeledFiles:
    """The files of one split.

    Attributes:
        files: Their paths, sorted.
        labels: The name of each file's class directory.
    """

    files: list[str]
    labels: list[str]


def list_media(path: Path) -> list[str]:
    """Return the sorted images and videos under a directory, or ``path`` itself if it is one."""
    if not path.is_dir():
        return [str(path)] if is_image(path.name) or is_video(path.name) else []
    names, _ = _walk(path)
    return [os.path.join(path, name) for name in names if is_image(name) or is_video(name)]


def find_classes(directory: Path, *, video: bool | None = None) -> dict[SplitName, LabeledFiles]:
    """Return the files of each split of a directory with one subdirectory per class.

    The layout is CLASS/FILE, SPLIT/CLASS/FILE or CLASS/SPLIT/FILE, possibly wrapped in further
    directories, as unpacked archives are. Without splits, all files are in "train". Files that are
    left out are reported on standard error.

    Args:
        directory: The top directory.
        video: Whether to look for videos instead of images; by default, whichever kind of file is more
            common.

    Raises:
        DataError: The directory is unreadable, or has no class subdirectories.
    """
    names, links = _walk(directory)
    if links:
        echo(
            f"{directory}: skipped {pluralize(len(links), 'link')} to a directory that is missing "
            f"or already included: {join_first(links)}"
        )
    if video is None:
        video = sum(map(is_video, names)) > sum(map(is_image, names))
    noun = "videos" if video else "images"
    media = list(filter(is_video if video else is_image, names))
    splits = {
        split: labels for split, labels in _arrange(directory, media).items() if len(labels) > 0
    }
    if not splits:
        raise DataError(
            f"{directory}: no class subdirectories with {noun}: put each class in its own "
            f"subdirectory, such as {directory.name}/cat/1.{'mp4' if video else 'jpg'}"
        )
    if left := [name for name in names if not any(name in used for used in splits.values())]:
        echo(
            f"{directory}: skipped {pluralize(len(left), 'file')} other than {noun} in class "
            f"subdirectories: {join_first(left)}"
        )
    return {
        split: LabeledFiles([os.path.join(directory, name) for name in labels], [*labels.values()])
        for split, labels in splits.items()
    }


def _arrange(directory: Path, names: Sequence[str]) -> dict[SplitName, dict[str, str]]:
    """Infer each file's split and class from the names of the directories in its relative path.

    The result maps each split, such as "train", to the class of each of its files.
    """
    depth = _skip_wrappers(names, 0)
    groups = _group(names, depth)
    splits = {name: split for name in groups if (split := _split_of(name))}
    # "train" is also a vehicle and "test tube" an object, so one such name decides nothing.
    nested = [splits.get(name) for name in groups if len(_group(groups[name], depth + 1)) > 1]
    if len(splits) == len(groups) or {"train"} < set(splits.values()) or nested == ["train"]:
        arranged: dict[SplitName, dict[str, str]] = {}
        for name, split in splits.items():
            same = [other for other in splits if splits[other] == split]
            if len(same) > 1:
                raise DataError(
                    f"{directory}: two subdirectories are the same split: keep one "
                    f"({', '.join(same)})"
                )
            inner = depth + 1
            while len(only := _group(groups[name], inner)) == 1 and _split_of(*only) == split:
                inner += 1  # as in test/test/cat
            arranged[split] = _labels(groups[name], _skip_wrappers(groups[name], inner))
        if any(arranged.values()) or len(splits) == len(groups):
            return arranged
    labels = _labels(names, depth)
    inside = {name: _split_of(_directory_at(name, depth + 1)) for name in labels}
    if None in inside.values() or "train" not in inside.values():
        return {"train": labels}
    return {
        split: {name: label for name, label in labels.items() if inside[name] == split}
        for split in dict.fromkeys(filter(None, inside.values()))
    }


def _skip_wrappers(names: Sequence[str], depth: int) -> int:
    """Return the directory level of the classes, skipping wrapper directories from ``depth`` on.

    A wrapper is the only directory at its level, such as "photos" in photos/cat and photos/dog.
    """
    level = depth
    while len(groups := _group(names, level)) == 1:
        if _split_of(*groups):
            return level
        names = next(iter(groups.values()))
        level = level + 1
    is_wrapped = len(groups) > 1 and 2 * sum(map(len, groups.values())) > len(names)
    return level if is_wrapped else depth


def _group(names: Sequence[str], depth: int) -> dict[str, list[str]]:
    """Group relative file paths by the name of their directory at level ``depth``.

    Files that are not nested that deeply are left out.
    """
    groups = defaultdict(list)
    for name, label in _labels(names, depth).items():
        groups[label].append(name)
    return groups


def _labels(names: Sequence[str], depth: int) -> dict[str, str]:
    return {name: label for name in names if (label := _directory_at(name, depth))}


def _directory_at(name: str, depth: int) -> str:
    """Return a relative path's directory at a level, or "" if the path is too short."""
    parts = name.split("/", depth + 1)
    return sys.intern(parts[depth]) if len(parts) > depth + 1 else ""


@functools.lru_cache(maxsize=4096)
def _split_of(name: str) -> SplitName | None:
    """Return the split that a name such as "Training", "seg_test" or "val2017" stands for."""
    matches = (_SPLIT_WORD.fullmatch(word.lower()) for word in _WORD.findall(name))
    found = {match.lastgroup for match in matches if match}
    return cast(SplitName, found.pop()) if len(found) == 1 else None


def _walk(directory: Path) -> tuple[list[str], list[str]]:
    """Return the sorted relative paths of the visible files, and of the links that were skipped.

    Links to directories are followed, but each directory is entered once, by its shortest path,
    and those above ``directory`` never. That ends loops, and gives no file two labels.
    """
    files: list[str] = []
    skipped: list[str] = []
    pending = deque([""])
    current = directory
    try:
        top = directory.resolve()
        seen = {_inode(path.stat()) for path in (top, *top.parents)}
        while pending:
            prefix = pending.popleft()
            current = directory / prefix
            with os.scandir(current) as entries:
                visible = [e for e in entries if not e.name.startswith((".", "__MACOSX"))]
            for entry in sorted(visible, key=lambda entry: (entry.is_symlink(), entry.name)):
                name = prefix + entry.name
                if entry.is_symlink() and not os.path.exists(entry):
                    (files if is_image(name) or is_video(name) else skipped).append(name)
                elif not entry.is_dir():
                    files.append(name)
                elif (inode := _inode(entry.stat())) in seen:
                    skipped.append(name)
                else:
                    seen.add(inode)
                    pending.append(f"{name}/")
    except FileNotFoundError:
        raise DataError(f"{current}: no such directory") from None
    except NotADirectoryError:
        raise DataError(f"{current}: not a directory: set data.source to its format") from None
    except (OSError, RuntimeError) as error:  # resolve() raises RuntimeError on a loop
        raise DataError(f"{current}: cannot be read: {getattr(error, 'strerror', error)}") from None
    return sorted(files), sorted(skipped)


def _inode(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino
