"""Each object of a table's and of a run's checkpoints is damaged in turn, in a real S3 server."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.file_damage import DAMAGES
from tests.harness.minio import BUCKET
from tests.system.cluster.test_damaged_files import check_run, check_table

pytestmark = [pytest.mark.timeout(400), pytest.mark.usefixtures("minio")]


def damages(usual: str) -> list[object]:
    """Return all damages, of which CI tries one. The system tier tries each of them on a disk."""
    return [pytest.param(how, marks=() if how == usual else pytest.mark.long) for how in DAMAGES]


@pytest.mark.parametrize("how", damages("empty"))
async def test_a_table_is_restored_or_refused(how: str, caplog: pytest.LogCaptureFixture) -> None:
    await check_table(f"s3://{BUCKET}/damaged-table-{how}", how, caplog)


@pytest.mark.parametrize("how", damages("missing"))
async def test_a_run_resumes_or_says_that_it_falls_back(
    tmp_path: Path, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    storage = f"s3://{BUCKET}/damaged-run-{how}"
    await check_run(storage, f"{storage}/run", how, tmp_path, caplog)
