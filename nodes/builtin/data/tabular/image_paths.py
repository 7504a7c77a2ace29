"""Finds the image and video files that the data's cells name."""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pyarrow as pa

from nodes.builtin.data.paths import is_pattern, pattern_root
from nodes.builtin.data.pipeline.config import IMAGE_STEPS, StepConfig, first_step
from nodes.builtin.data.pipeline.inference import media_files
from nodes.builtin.data.pipeline.inputs import is_string


@dataclass(frozen=True)
class ImagePaths:
    """Resolves the relative image paths in tabular data.

    A path is resolved against the data's directory, or else against the current directory.

    Attributes:
        source: The data's file, folder of parts or pattern; None for a data frame.
        directories: Collects the directories that were searched, on which prepared data depends.
    """

    source: Path | None = None
    directories: set[str] = field(default_factory=set)

    def resolve[ArrowRows: (pa.RecordBatch, pa.Table)](
        self, rows: ArrowRows, templates: Mapping[str, str]
    ) -> ArrowRows:
        """Replace cells by absolute paths.

        Args:
            rows: Some rows of the data.
            templates: For each image column, the path with `{}` for the cell. Columns of encoded
                bytes are left as they are.
        """
        for name, template in templates.items():
            if is_string(rows[name].type):
                paths = self._find(rows[name], template)
                index = rows.schema.get_field_index(name)
                rows = rows.set_column(index, name, pa.array(paths, pa.string()))
        return rows

    def find_columns(self, sample: pa.Table, steps: Sequence[StepConfig]) -> dict[str, str]:
        """Find the columns that refer to image files, and return the path template of each by name.

        A template such as "photos/{}.jpg" turns a cell into a path. A column qualifies if its first
        step is an image step, or if it has no step and its cells name existing image files.
        """
        templates = {}
        for name, column in zip(sample.column_names, sample.columns, strict=True):
            step = first_step(name, steps)
            if step is not None and step.type in IMAGE_STEPS:
                templates[name] = step.path
            elif step is None and is_string(column.type) and (files := media_files(column)):
                paths = self._find(pa.array(files, pa.string()), "{}")
                if any(path and os.path.isfile(path) for path in paths):
                    templates[name] = "{}"
        return templates

    def _find(self, cells: pa.Array, template: str) -> list[str | None]:
        directory = Path.cwd()
        if self.source is not None:
            directory /= (
                pattern_root(self.source) if is_pattern(self.source) else self.source.parent
            )
        return [
            self._find_file(directory, template.replace("{}", cell)) if cell else None
            for cell in cells.to_pylist()
        ]

    def _find_file(self, directory: Path, name: str) -> str:
        """Return the path of ``name`` in ``directory``, unless only the current directory has it."""
        beside = os.path.join(directory, name)
        self.directories.add(os.path.dirname(beside))
        # A cell is in NFC, but a file that comes from macOS may have its name in NFD.
        for path in (beside, os.path.join(directory, unicodedata.normalize("NFD", name))):
            if os.path.exists(path):
                return path
        # This one stays relative, because a later run may have another current directory.
        self.directories.add(os.path.dirname(name) or os.curdir)
        return os.path.abspath(name) if os.path.exists(name) else beside
