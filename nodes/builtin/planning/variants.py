"""Lists the modes and codecs with which a recipe can train, and says why it cannot use the others."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple, get_args

from nodes.builtin.data import Dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import Recipe
from paramserver.config import CodecName, TableRunSpec, load
from paramserver.errors import ConfigurationError, UserError
from paramserver.monitor import is_predictable

Settings = Mapping[str, str | int]
"""Values of recipe keys, as for ``--set``."""
ADVISED_CODECS = (None, "bf16", "int8")
"""The codecs that cost no measurable accuracy. In DiLoCo, the same is true of "int4"."""


class _Task(RecipeTask):
    untrained_loss = None  # only for detecting divergence, and slow to compute


@dataclass(frozen=True, slots=True)
class Variant:
    """One way to train a recipe.

    Attributes:
        name: Its mode and codec, such as "diloco int8".
        settings: The settings in which the variant differs from the recipe.
        spec: The specification of a run of this variant on one worker.
        advisable: False if the variant may need other hyperparameters, so the planner never recommends
            it.
    """

    name: str
    settings: Settings
    spec: TableRunSpec
    advisable: bool


class Variants(NamedTuple):
    """The ways to train a recipe.

    Attributes:
        task: The recipe's task.
        own: The variant that is the unchanged recipe. It is also in ``usable``.
        usable: The variants that the recipe can use, from the most exact to the least exact.
        unusable: The reason for each mode that the recipe cannot use.
    """

    task: RecipeTask
    own: Variant
    usable: list[Variant]
    unusable: dict[str, str]


def spec_of(recipe: Recipe, dataset: Dataset, settings: Settings) -> TableRunSpec:
    """Return the `TableRunSpec` of a recipe after overriding its keys with ``settings``.

    If the resulting recipe is invalid, `ConfigurationError` is raised.
    """
    sets = [f"{key}={value}" for key, value in settings.items()]
    changed = load(Recipe, document=recipe.dump(), environ={}, sets=sets).config if sets else recipe
    return _Task(changed, dataset).spec("plan", 1, None)


def find_variants(recipe: Recipe, dataset: Dataset) -> Variants:
    """Return the combinations of training mode and compression that the planner compares for a recipe.

    If the recipe sets its own compression or local steps, all combinations keep those settings.

    Raises:
        UserError: The recipe is invalid, or the cost model does not cover it.
    """
    spec = spec_of(recipe, dataset, {})
    if not is_predictable(spec):
        if spec.table.rows:
            what = "sparse layers"
        elif spec.uses_solver:
            what = "train.solver"
        else:
            what = f'mode "{recipe.mode}" in {recipe.consistency.upper()}'
        raise UserError(f"the cost model does not cover {what}: time a short run instead")
    own_mode = recipe.consistency if recipe.mode == "gradient" else recipe.mode
    modes: dict[str, Settings] = {own_mode: {}}
    if recipe.mode == "gradient":
        modes = {"bsp": {"consistency": "bsp"}, "asp": {"consistency": "asp"}} | modes
        modes["diloco"] = {"mode": "diloco", "consistency": "asp"}
    own_codec, usable, unusable = recipe.train.compression, [], {}
    for mode, settings in modes.items():
        codecs: list[str | None]
        if own_codec is not None:
            codecs = [own_codec]
        elif mode == "bsp":
            codecs = [None, *get_args(CodecName)]
        else:
            codecs = [None, "int8", "int4"]
        for codec in codecs:
            added = {"train.compression": codec} if codec and not own_codec else {}
            changes = {**settings, **added}
            name = f"{mode} {codec}" if codec else mode
            try:
                changed = spec_of(recipe, dataset, changes) if changes else spec
            except ConfigurationError as error:
                unusable[mode if codec == own_codec else "compression"] = _reason(error)
                break
            advisable = mode in ("bsp", "diloco", own_mode)
            advisable &= codec in (*ADVISED_CODECS, own_codec) or name == "diloco int4"
            usable.append(Variant(name, changes, changed, advisable))
    own = next(variant for variant in usable if not variant.settings)
    return Variants(_Task(recipe, dataset), own, usable, unusable)


def _reason(error: ConfigurationError) -> str:
    """Return the first line of an error, to explain why a variant cannot be used.

    A prefix such as "command line: " is removed, because the planner made that override itself.
    """
    return str(error).splitlines()[0].removeprefix("configuration: ").removeprefix("command line: ")
