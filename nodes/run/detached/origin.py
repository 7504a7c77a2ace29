"""What the user's machine knows about a run that it has handed over, and never takes from a host.

``--resume`` restores a run's settings from its checkpoint, and a host writes that checkpoint. It could
name its own ZooKeeper there, and one of the user's files as the data, which the resumed run would then
send to it. A downloaded checkpoint therefore gets the settings that were submitted.
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

from pydantic import BaseModel, model_validator

from paramserver.base import migrated
from paramserver.checkpoint import Manifest
from paramserver.config import RunSpec
from paramserver.migrations import migrate_origin
from paramserver.training import Resume


class RunOrigin(BaseModel):
    """The command and the settings with which this machine has submitted a run.

    Attributes:
        name: The run's `Result.recipe`.
        settings: Its `Result.settings`.
        recipe: The ``recipe`` of its specification, which each checkpoint stores.
        recipe_digest: The hash of its recipe file, if it has one.
        options: The options that a checkpoint does not restore, such as ``--hosts``.
        script: Its script and the arguments, if it has one.
        resumed: The ``recipe`` in the checkpoint from which it has resumed, if any.
        overrides: The values of ``--set`` that turn ``resumed`` into ``recipe``.
    """

    name: str
    settings: dict[str, Any]
    recipe: dict[str, Any]
    recipe_digest: str | None = None
    options: tuple[str, ...] = ()
    script: tuple[str, ...] = ()
    resumed: dict[str, Any] | None = None
    overrides: tuple[str, ...] = ()

    @model_validator(mode="before")
    @classmethod
    def _migrate(cls, values: Any) -> Any:
        return migrated(values, migrate_origin)

    @property
    def manager(self) -> str:
        """The value of ``--on``."""
        return str(self.settings["launch"]["on"])

    def note_resume(self, resume: Resume) -> None:
        """Record the checkpoint from which the run resumes."""
        self.resumed = dict(resume.checkpoint.spec.recipe)
        self.overrides = resume.overrides

    def restore(self, manifest: Manifest, run: str) -> Manifest:
        """Return a host's manifest with the submitted settings, and with ``run`` as the run's name."""
        if manifest.run is None:
            return manifest
        spec = manifest.run.spec
        # Until a resumed run writes a checkpoint, its newest one is the one that was submitted.
        recipe = self.resumed if spec.recipe == self.resumed else self.recipe
        spec = spec.model_copy(update={"name": run, "recipe": recipe})
        return manifest.model_copy(update={"run": manifest.run.model_copy(update={"spec": spec})})

    def resume_command(self, directory: Path, spec: RunSpec) -> str:
        """Return the command that resumes the run in ``directory``, whose checkpoint has ``spec``."""
        words = ["paramserver", "run" if self.script else "train", "--resume", str(directory)]
        for override in self.overrides if spec.recipe == self.resumed else ():
            words += ["--set", override]
        return shlex.join([*words, *self.options, *self.script])
