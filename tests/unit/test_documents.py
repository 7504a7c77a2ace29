"""The links, source paths and configuration keys in the documentation are valid."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from pydantic import BaseModel

from nodes.builtin.recipe.config import Recipe
from paramserver.config.sections import PeerConfig

ROOT = Path(__file__).resolve().parents[2]
DOCUMENTS = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
FILE_SUFFIXES = (".json", ".py", ".safetensors", ".npz", ".parquet", ".toml")


def anchors(document: Path) -> set[str]:
    """Return the link anchors of a document's headings."""
    titles = re.findall(r"^#+ (.+)$", document.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title).lower().replace(" ", "-") for title in titles}


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_resolve(document: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", document.read_text()):
        if "://" in target:
            continue
        file, _, anchor = target.partition("#")
        path = (document.parent / file).resolve() if file else document
        assert path.exists(), target
        assert not anchor or anchor in anchors(path), target


def test_source_paths_exist() -> None:
    pattern = r"`(?:\./)?((?:paramserver|nodes|kernels|tests|scripts|examples)/[\w./-]*)"
    paths = {path for document in DOCUMENTS for path in re.findall(pattern, document.read_text())}
    assert len(paths) > 40
    assert [path for path in sorted(paths) if not (ROOT / path).exists()] == []


def has_key(model: type[BaseModel], key: str) -> bool:
    """Return True if ``model`` or its nested sections define the dotted ``key``."""
    name, _, rest = key.partition(".")
    field = model.model_fields.get(name)
    if field is None:
        return False
    kind = field.annotation
    return not rest or (
        isinstance(kind, type) and issubclass(kind, BaseModel) and has_key(kind, rest)
    )


def without_removed_uses(text: str) -> str:
    """Drop the first column of the upgrade steps, which names what is no more."""
    return re.sub(
        r"^\| If you use \|.*\n(?:\|.*\n)+",
        lambda table: re.sub(r"^\|[^|]*", "", table[0], flags=re.MULTILINE),
        text,
        flags=re.MULTILINE,
    )


def test_configuration_keys_exist() -> None:
    sections = {*Recipe.model_fields, *PeerConfig.model_fields}
    named = {
        key
        for document in DOCUMENTS
        for key in re.findall(
            r"`(?:--set )?([a-z_]+(?:\.[a-z_]+)+)(?: = [^`]*|=[^`]*)?`",
            without_removed_uses(document.read_text()),
        )
        if key.partition(".")[0] in sections and not key.endswith(FILE_SUFFIXES)
    }
    assert len(named) > 40
    assert [
        key for key in sorted(named) if not (has_key(Recipe, key) or has_key(PeerConfig, key))
    ] == []
