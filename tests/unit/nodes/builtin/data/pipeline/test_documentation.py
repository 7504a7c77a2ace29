"""The pipelines in the documentation work as written."""

import re
import tomllib

from pyarrow import csv

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.pipeline.config import Step
from tests.harness.process import ROOT
from tests.unit.nodes.builtin.data.pipeline.helpers import features, fit

PAGE = (ROOT / "docs/how-to/pipelines.md").read_text()


def blocks(language):
    return re.findall(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)


def steps_of(recipe):
    config = DataConfig.model_validate(tomllib.loads(recipe)["data"])
    assert DataConfig.model_validate(config.model_dump(mode="json")).pipeline == config.pipeline
    return config.pipeline


def test_the_recipe_and_python_give_the_summary_shown():
    table = csv.read_csv(ROOT / "examples/pumps.csv").drop_columns("state")
    pipeline = fit(table, *steps_of(blocks("toml")[0]))
    assert pipeline.describe() == blocks("text")[0].splitlines()
    steps = eval(
        re.search(r"steps = (\[.*\n\])", blocks("python")[0], re.DOTALL)[1], {"Step": Step}
    )
    assert (
        fit(table, *DataConfig(path="a.csv", pipeline=steps).pipeline).to_json()
        == pipeline.to_json()
    )


def test_common_cases():
    columns = {
        "region": ["01", "1", "01"],
        "weight": ["2", "heavy", "5"],
        "day": ["20240101", "20240202", "20240303"],
        "customer": ["a", "b", "c"],
        "tags": ["gift|express", "gift", None],
        "comment": ["too late", "much too late", "fine"],
    }
    result = features(fit(columns, *steps_of(blocks("toml")[1])), columns)
    assert result["region=01"] == [1, 0, 1]
    assert {"weight:missing", "day:weekday", "tags=gift", "comment=too late", "chars=late"} < set(
        result
    )
