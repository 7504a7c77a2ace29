"""An import-linter contract: a subpackage is imported through its ``__init__.py``."""

from __future__ import annotations

from typing import Any

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output

LAZY_LOADER = "paramserver.base.exports"
"""Every ``__init__.py`` needs this module before any public name can be imported."""


def _subpackage(module: str) -> list[str]:
    return module.split(".")[:2]


class PublicNamesContract(Contract):
    """Forbids a subpackage of the ``containers`` to import another one's modules, except messages.

    The top-level modules of a container are exempt, because they assemble the user's API.
    """

    containers = fields.ListField(subfield=fields.StringField())

    def check(self, graph: ImportGraph, verbose: bool, **_: Any) -> ContractCheck:
        inner = {
            m for root in self.containers for m in graph.find_descendants(root) if m.count(".") > 1
        }
        violations = sorted(
            f"{importer} imports {module}"
            for module in inner
            if not module.endswith(".messages") and module != LAZY_LOADER
            for importer in graph.find_modules_that_directly_import(module) & inner
            if _subpackage(importer) != _subpackage(module)
        )
        return ContractCheck(kept=not violations, metadata={"violations": violations})

    def render_broken_contract(self, check: ContractCheck) -> None:
        for violation in check.metadata["violations"]:
            output.print_error(f"{violation}: import the name from that module's subpackage")
