"""MkDocs hook that generates the reference tables from the code.

A line ``<!-- keys PREFIX package.module:Model -->`` becomes the keys of a pydantic model, described by
the ``Attributes:`` section of its docstring. ``<!-- metrics package.module:SPECS -->`` becomes a table
of Prometheus metrics.
"""

import inspect
import json
import re
from pkgutil import resolve_name


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace the table directives of a page."""
    markdown = re.sub(r"<!-- keys (?:(\S+) )?(\S+) -->", _keys, markdown)
    return re.sub(r"<!-- metrics (.+) -->", _metrics, markdown)


def _keys(directive: re.Match[str]) -> str:
    prefix = directive[1] or ""
    model = resolve_name(directive[2])
    introduction, _, attributes = (inspect.getdoc(model) or "").partition("\nAttributes:\n")
    attributes = re.split(r"\n(?=\S)", attributes)[0]  # up to the next section
    described = dict(re.findall(r"^    (\w+): (.*(?:\n {8}.*)*)", attributes, re.MULTILINE))
    if missing := model.model_fields.keys() - described.keys():
        raise ValueError(f"the docstring of {directive[2]} does not describe {sorted(missing)}")
    lines = [introduction, "", "| Key | Default | Description |", "|---|---|---|"]
    for name, description in described.items():
        field = model.model_fields[name]
        unset = field.is_required() or field.default_factory or field.default is None
        default = "" if unset else f"`{json.dumps(field.default)}`"
        lines.append(f"| `{prefix}{name}` | {default} | {' '.join(description.split())} |")
    return "\n".join(lines)


def _metrics(directive: re.Match[str]) -> str:
    lines = ["| Metric | Description |", "|---|---|"]
    for specs in map(resolve_name, directive[1].split()):
        lines += [f"| `paramserver_{spec.name}` | {spec.help} |" for spec in specs]
    return "\n".join(lines)
