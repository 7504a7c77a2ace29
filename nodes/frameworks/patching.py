"""Replaces an attribute of another library's object for a while."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator


@contextlib.contextmanager
def replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """Give an instance or a module another attribute or method for the duration of a block.

    This bypasses ``__setattr__``, so it also works for a frozen dataclass.
    """
    attributes = vars(owner)
    original = {name: attributes[name]} if name in attributes else {}
    attributes[name] = value
    try:
        yield
    finally:
        if original:
            attributes.update(original)
        else:
            attributes.pop(name, None)
