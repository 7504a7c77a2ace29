"""The documents are short, their links lead somewhere, and the keys that they name are there."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from pydantic import BaseModel

from nodes.recipe.config import Recipe
from paramserver.config.sections import PeerConfig

ROOT = Path(__file__).resolve().parents[2]
DOCUMENTS = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/*.md")])


def anchors(document: Path) -> set[str]:
    """Return the names of a document's headings, as its links write them."""
    titles = re.findall(r"^#+ (.+)$", document.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title).lower().replace(" ", "-") for title in titles}


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_its_links_lead_somewhere(document: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", document.read_text()):
        if "://" in target:
            continue
        place, _, anchor = target.partition("#")
        path = (document.parent / place).resolve() if place else document
        assert path.exists(), target
        assert not anchor or anchor in anchors(path), target


def test_the_readme_is_short() -> None:
    assert (ROOT / "README.md").stat().st_size <= 8000


def has(model: type[BaseModel], key: str) -> bool:
    """Return True if a tree of models has a dotted key."""
    name, _, rest = key.partition(".")
    field = model.model_fields.get(name)
    if field is None:
        return False
    kind = field.annotation
    return not rest or (isinstance(kind, type) and issubclass(kind, BaseModel) and has(kind, rest))


def test_the_keys_that_documents_name_are_there() -> None:
    sections = {*Recipe.model_fields, *PeerConfig.model_fields}
    named = {
        key
        for document in DOCUMENTS
        if document.name != "CHANGELOG.md"
        for key in re.findall(
            r"`(?:--set )?([a-z_]+(?:\.[a-z_]+)+)(?: = [^`]*|=[^`]*)?`", document.read_text()
        )
        if key.partition(".")[0] in sections and not key.endswith((".py", ".safetensors"))
    }
    assert len(named) > 40
    assert [key for key in sorted(named) if not (has(Recipe, key) or has(PeerConfig, key))] == []
