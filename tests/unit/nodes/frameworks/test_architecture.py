"""`nodes.frameworks` does not guess what a script means, and its imports have no circle."""

from __future__ import annotations

import ast
import graphlib
import re
from collections.abc import Iterator

from tests.harness.process import ROOT

MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): ast.parse(
        path.read_text()
    )
    for path in (ROOT / "nodes/frameworks").rglob("*.py")
}
FORBIDDEN_MODULES = {"ast", "ctypes", "dis", "gc", "opcode", "symtable", "tokenize"}
FORBIDDEN_NAMES = re.compile(
    r"settrace|setprofile|monitoring|f_trace|f_lasti|getsource\w*|__code__|__closure__"
    r"|co_(code|names|varnames|consts)|\w+Backward\d*|AccumulateGrad|_saved_(self|other|total)\w*"
)
SAME_CLASS = ("self", "other", "previous", "cls", "super()")
"""The names by which a method refers to its own class, or to an instance of it."""
ALSO_IN_LIBRARIES = {"_buffers", "_metrics", "_models", "_optimizers", "_version"}
"""The private names of libraries that one of our classes happens to have too."""


def imports(tree: ast.Module) -> Iterator[str]:
    """Yield the modules that a module imports, also lazily or only for its types."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            names = (f"{node.module}.{alias.name}" for alias in node.names)
            yield from (name if name in MODULES else str(node.module) for name in names)


def names(tree: ast.Module) -> Iterator[str]:
    """Yield a module's attributes, imported names and strings, which ``getattr`` may use."""
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(attr=name) | ast.alias(name=name) | ast.Constant(str(name)):
                yield name


def test_nothing_inspects_code_or_the_interpreter() -> None:
    found = {
        module: [
            *FORBIDDEN_MODULES & {*imports(tree)},
            *filter(FORBIDDEN_NAMES.fullmatch, names(tree)),
        ]
        for module, tree in MODULES.items()
    }
    # Python has no other list of the files to flush before `exec`, which would drop their buffers.
    allowed = {"nodes.frameworks.worker.open_files": ["gc"]}
    assert {module: uses for module, uses in found.items() if uses} == allowed


def test_one_module_reads_the_scripts_variables() -> None:
    readers = [module for module, tree in MODULES.items() if "f_locals" in names(tree)]
    assert readers == ["nodes.frameworks.state.suspects"]


def test_the_imports_have_no_circle() -> None:
    graph = {module: {*imports(tree)} for module, tree in MODULES.items()}
    graphlib.TopologicalSorter(graph).prepare()


def test_no_class_uses_the_private_names_of_another() -> None:
    """Unlike ruff's SLF001, this allows the private names of PyTorch and of the training libraries."""
    ours = set()
    uses = []
    for module, tree in MODULES.items():
        for node in ast.walk(tree):
            match node:
                case (
                    ast.FunctionDef(name=name)
                    | ast.AsyncFunctionDef(name=name)
                    | ast.Name(name, ast.Store())
                    | ast.Attribute(ast.Name("self"), name, ast.Store())
                ):
                    ours.add(name)
                case ast.Attribute(owner, name) if re.match("_[^_]", name):
                    if ast.unparse(owner).removeprefix("self._") not in SAME_CLASS:
                        uses.append((module, name, ast.unparse(node)))
    ours -= ALSO_IN_LIBRARIES
    assert [(module, use) for module, name, use in uses if name in ours] == []


def private_names(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Yield each private name that a module takes from elsewhere, with the code that does so."""
    for module in imports(tree):
        yield from ((name, module) for name in re.findall(r"\b_[a-zA-Z]\w*", module))
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(ast.Name("self" | "cls")):
                pass
            case ast.Attribute(attr=name) | ast.alias(name=name) | ast.Constant(str(name)):
                if re.fullmatch(r"_[a-zA-Z][\w.]*", name):
                    yield name, ast.unparse(node)


def test_one_module_uses_the_private_names_of_pytorch() -> None:
    """Outside `nodes.frameworks.torch`, an unknown private name may be another library's."""
    internals = "nodes.frameworks.torch.internals"
    known = dict(private_names(MODULES[internals])).keys() - {"_version"}  # a logger has one too
    # PyTorch documents the first two for subclasses to override. The others are not PyTorch's.
    allowed = {"_save_to_state_dict", "_load_from_state_dict", "_replace", "_Indices", "_like"}
    found = [
        (module, code)
        for module, tree in MODULES.items()
        for name, code in private_names(tree)
        if module != internals and name not in allowed
        if name in known or code.startswith("torch.") or ".torch." in module
    ]
    assert found == []
