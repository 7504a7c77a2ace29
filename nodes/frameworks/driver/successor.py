"""The session that drives a stored script. Only a host's daemon runs this module as the driver."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

from nodes.frameworks.driver.session import SCRIPT_INPUT, ScriptSession
from nodes.frameworks.project.stored import StoredProject
from nodes.frameworks.settings import ScriptConfig
from nodes.run import StoredInputs, Successor, drive_on_host, run_driver
from paramserver.config import parse_strict
from paramserver.training import ScriptPlan


class ScriptSuccessor(Successor[ScriptPlan], ScriptSession):
    """Runs a submitted script from the run's newest checkpoint, or else from its start."""

    def _take_over(self, inputs: StoredInputs) -> None:
        submitted = json.loads(inputs.read(SCRIPT_INPUT))
        self.result.recipe = submitted["name"]
        self.result.settings = submitted["settings"]
        self._script = submitted["settings"]["script"]
        self._hash_seed = submitted["hash_seed"]
        self._config = parse_strict(ScriptConfig, inputs.recipe)
        self._checkpoint = inputs.checkpoint()
        self._joined = False
        self._show = lambda line: self._output.show_script_line(line.stream, line.text)
        self._project = StoredProject(inputs, in_place=self._config.works_in_place)
        self._connect(self._place(self._config, self._plan_peers, script=Path(self._script[0])))


if __name__ == "__main__":
    run_driver(partial(drive_on_host, ScriptSuccessor))
