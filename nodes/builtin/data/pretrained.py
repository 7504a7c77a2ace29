"""What new data inherits from the model in `model.weights`.

Weights have a meaning only together with the preprocessing, the classes and the target scale that they
were trained with. Fine-tuning therefore reuses all of these instead of fitting them to the new data,
except where the user has changed a key that they depend on.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from nodes.builtin.data.column_names import match_name
from nodes.builtin.data.config import TABULAR_FORMATS, DataConfig
from nodes.builtin.data.label_encoding import LabelEncoder, LabelKey, fit_label_encoder
from nodes.builtin.data.pipeline.scaling import TargetScale, Transform
from nodes.builtin.data.schema import WEIGHTS_COLUMN, Schema

DEFAULT_LABEL = "label"
"""The name of the label column that holds the ``y`` of ``(x, y)``, if ``y`` has no name."""
SCALING_KEYS = ("standardize", "rescale_pixels")
SPLIT_KEYS = ("split_by_time", "split_by_group")
COLUMN_KEYS = ("columns", "drop", *SPLIT_KEYS)
"""The keys that select columns by name or by index, apart from `label`."""


@dataclass(frozen=True)
class Pretrained:
    """The preprocessing and the classes of a warm start's model, which the new data inherits.

    Attributes:
        schema: Its schema.
        keys: The `data` section that it was trained with, as JSON. If None, no key counts as changed.
            A fine-tuned model's own schema then reproduces its dataset, which resuming and evaluation
            rely on.
        inputs: The shape of each of its named inputs, if it has any.
    """

    schema: Schema
    keys: Mapping[str, Any] | None = None
    inputs: Mapping[str, tuple[int, ...]] | None = None

    @staticmethod
    def of(
        schema: Schema, stored: Mapping[str, Any], inputs: Mapping[str, tuple[int, ...]] | None
    ) -> Pretrained:
        """Describe a saved model by its ``schema``, and by the `data` section ``stored`` in its file.

        Where the two disagree, the schema counts. The section may have left a setting to be inferred,
        or may describe a `Dataset` that was already preprocessed.
        """
        keys = DataConfig(source="digits").model_dump(mode="json") | dict(stored)
        if not keys["reconstruct"]:
            keys["task"] = schema.task
            if schema.task == "regression":
                keys["standardize_target"] = schema.target is not None
        if schema.tabular is None and schema.image is None:
            keys["rescale_pixels"] = schema.transform.scale != 1
            keys["standardize"] = keys["standardize"] or schema.transform.mean is not None
        known = schema.tabular
        if known is not None:
            keys["label"] = [name if known.named else int(name) for name in known.labels]
            if known.named:  # the new data may have its columns in another order
                keys |= {key: _by_name(keys[key], known.names) for key in COLUMN_KEYS}
        return Pretrained(schema, keys, inputs)

    def defaults(self, config: DataConfig, given: Iterable[str]) -> dict[str, Any]:
        """Return the model's values for the `data` keys that the new recipe inherits.

        ``given`` has the keys that the new recipe sets itself.
        """
        known = self.schema.tabular
        given = set(given)
        old = self.keys or {}
        names = [*SCALING_KEYS, "standardize_target", "example_shape", "split_seed"]
        same_task = not given & {"classes", "class_names"}
        if config.kind in TABULAR_FORMATS and known is not None:
            names += ["label", "pipeline", "header", "decimal", *COLUMN_KEYS]
            if "label" in given:
                label = config.label if isinstance(config.label, tuple) else [config.label]
                same_task &= self._same_label(_by_name(list(label), known.names))
        elif config.kind == "images" and self.schema.image is not None:
            names += ["pipeline", "image_size"]
        elif config.kind == "text":
            names = ["context_length"]
        if "reconstruct" in given:
            same_task &= config.reconstruct == old.get("reconstruct", False)
        if same_task and config.kind in (*TABULAR_FORMATS, "npz"):
            names.append("task")
        if same_task and "task" not in given and config.kind != "text":
            names.append("reconstruct")
        if given & set(SPLIT_KEYS):  # they exclude each other
            given |= set(SPLIT_KEYS)
        default = DataConfig(source="digits").model_dump(mode="json")
        keys = {key: old[key] for key in names if key in old and key not in given}
        return {key: value for key, value in keys.items() if key == "task" or value != default[key]}

    def changed(self, config: DataConfig, *keys: str) -> bool:
        """Return True if ``config`` differs from the model's `data` section in one of ``keys``."""
        if self.keys is None:
            return False
        new = config.model_dump(mode="json", include=set(keys))
        return any((new[key] or None) != (self.keys[key] or None) for key in keys)

    def transform(self, config: DataConfig, shape: tuple[int, ...]) -> Transform | None:
        """Return the model's feature scaling, or None if the new data needs its own.

        It is reused for arrays of the same ``shape``, unless ``config`` changes a scaling key.
        """
        schema = self.schema
        applies = schema.tabular is None and shape in (schema.shape, (schema.features,))
        return schema.transform if applies and not self.changed(config, *SCALING_KEYS) else None

    def target(
        self, config: DataConfig, outputs: int, labels: Iterable[str] = ()
    ) -> TargetScale | None:
        """Return the model's scaling of regression targets, or None if the new data needs its own.

        It is reused if the task, the number of ``outputs`` and the label columns are unchanged.
        """
        same = (config.task, outputs) == (self.schema.task, self.schema.outputs)
        same &= not config.reconstruct and not self.changed(config, "standardize_target")
        return self.schema.target if same and self._same_label(labels) else None

    def classes(
        self,
        config: DataConfig,
        found: Iterable[LabelKey],
        location: str,
        labels: Iterable[str] = (),
    ) -> LabelEncoder | None:
        """Return the model's classes, followed by the new ones among the labels ``found``.

        Args:
            config: The new `data` section.
            found: The labels that occur in the new data.
            location: The file and the column or array, for error messages.
            labels: The label columns of tabular data.

        Returns:
            None if the data has its own classes: it predicts another column, `data.classes` asks for
            another number, or the data has none of the classes of a model that is not tabular.

        Raises:
            DataError: There are too many classes.
        """
        schema = self.schema
        known = self.schema.label_encoder
        found = set(found)
        if known is None or config.task != schema.task or not self._same_label(labels):
            return None
        new = {key for key in found if known.find(key) is None}
        if config.classes is not None and config.classes != schema.outputs + len(new):
            return None
        if not new:
            return known
        if schema.tabular is None and len(new) == len(found) > 1:
            return None
        names = [*known.names, *map(str, sorted(new, key=lambda key: (isinstance(key, str), key)))]
        fit_label_encoder(names, location, config.classes)  # validates them
        return LabelEncoder(names)

    def _same_label(self, labels: Iterable[str]) -> bool:
        """Return True unless the model and the data name different label columns."""
        known = self.schema.tabular
        new = tuple(labels)
        if known is None or not new or set(known.labels) == set(new):
            return True
        # The default name can stand for any label, but not for another column of the old data.
        return (DEFAULT_LABEL,) in (known.labels, new) and set(new).isdisjoint(known.names)


def _by_name(columns: Any, names: tuple[str, ...]) -> Any:
    """Spell the columns that a key selects, by index or in any case, as in ``names``."""
    if isinstance(columns, list):
        return [_by_name(column, names) for column in columns]
    if isinstance(columns, str):
        return match_name(columns, names) or columns
    names = tuple(name for name in names if name != WEIGHTS_COLUMN)
    if not isinstance(columns, int) or not -len(names) <= columns < len(names):
        return columns
    return str(columns) if str(columns) in names else names[columns]
