"""Cases that share one Spark session. `test_spark.py` runs this file inside a sandbox."""

from __future__ import annotations

import contextlib
import json
import os
import resource
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark.ml import Pipeline, PipelineModel
from pyspark.ml.evaluation import (
    BinaryClassificationEvaluator,
    MulticlassClassificationEvaluator,
    RegressionEvaluator,
)
from pyspark.ml.feature import VectorAssembler
from pyspark.ml.functions import vector_to_array
from pyspark.ml.linalg import Vectors
from pyspark.sql import Row, SparkSession
from pyspark.sql import functions as sql
from sklearn.metrics import log_loss, roc_auc_score

import paramserver
from nodes.builtin.data.readers.tabular import spark as reader
from nodes.builtin.inference.trained import TrainedModel
from nodes.errors import DataError, ModelError
from paramserver.config.launch import LaunchConfig
from paramserver.errors import ConfigurationError, NotReady, UserError
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.launcher import LaunchJob, PeerCommand, PeerStatus
from paramserver.launch.logs import peer_error
from paramserver.launch.managers.spark import SparkLauncher
from paramserver.spark import SparkClassifier, SparkModel, SparkRegressor
from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.sandbox import wait_for
from tests.harness.managers.spark import EXECUTOR
from tests.harness.process import run

pytestmark = [
    pytest.mark.timeout(800),
    pytest.mark.filterwarnings("ignore:PySpark does not yet fully support pandas"),
    pytest.mark.filterwarnings("ignore::ResourceWarning"),  # PySpark leaves sockets open
]

PROBE = PeerCommand("tests.harness.managers.spark_probe", ())
BOOTSTRAP = BootstrapInfo(bytes(32), "127.0.0.1:1", remote=True)


@pytest.fixture(scope="module")
def spark(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Two executors, each with two cores and a pretended GPU."""
    script = tmp_path_factory.mktemp("gpu") / "discover"
    script.write_text("""#!/bin/sh\necho '{"name": "gpu", "addresses": ["7"]}'\n""")
    script.chmod(0o755)
    settings = {
        "spark.worker.resource.gpu.amount": 1,
        "spark.worker.resource.gpu.discoveryScript": str(script),
        "spark.executor.resource.gpu.amount": 1,
        "spark.locality.wait": "600s",  # however slow this machine is
        "spark.sql.session.timeZone": "Asia/Tokyo",
        # A larger result fails its job: one partition of the million rows would.
        "spark.driver.maxResultSize": "40m",
    }
    session = (
        SparkSession.builder.master("local-cluster[2,2,1024]").config(map=settings).getOrCreate()
    )
    status = session.sparkContext._jsc.sc().statusTracker()
    wait_for(lambda: len(status.getExecutorInfos()) == 3, lambda: "no executors", START_TIMEOUT)
    jvm = session.sparkContext._gateway.proc
    yield session
    session.stop()
    jvm.stdin.close()
    jvm.wait(START_TIMEOUT)


@contextlib.contextmanager
def launched(
    spark: Any,
    commands: Mapping[str, PeerCommand],
    bootstrap: BootstrapInfo = BOOTSTRAP,
    cpus: int = 1,
    **config: Any,
) -> Iterator[SparkLauncher]:
    """Start some commands; afterwards, wait until their jobs are gone."""
    launcher = SparkLauncher(
        LaunchJob("test", commands, 1, LaunchConfig(on="spark", **config), Path(), cpus=cpus)
    )
    try:
        launcher.connect()
        launcher.start(list(commands), bootstrap)
        yield launcher
    finally:
        launcher.stop()
    tracker = spark.sparkContext.statusTracker()

    def jobs() -> set[int]:
        groups = (tracker.getJobIdsForGroup(f"paramserver-test-{name}") for name in commands)
        return set().union(*groups) & set(tracker.getActiveJobsIds())

    wait_for(lambda: not jobs(), jobs, START_TIMEOUT)


def poll_until(launcher: SparkLauncher, done: Callable[[Mapping[str, PeerStatus]], object]) -> None:
    wait_for(lambda: done(launcher.poll()), launcher.poll, START_TIMEOUT)


def probe_of(launcher: SparkLauncher, name: str) -> dict[str, Any]:
    poll_until(launcher, lambda _: launcher.logs(name).endswith("\n"))
    return json.loads(launcher.logs(name))


def exit_error(launcher: SparkLauncher, name: str) -> Exception:
    poll_until(launcher, lambda statuses: statuses[name].state == "exited")
    return peer_error(name, launcher.poll()[name], launcher.logs(name), "log")


def test_peers_are_spread_and_fail_independently(spark: Any) -> None:
    with launched(spark, {"a": PROBE, "b": PROBE}) as launcher:
        parents = [list(map(psutil.Process, probe_of(launcher, name)["parents"])) for name in "ab"]
        first, second = (next(p for p in each if EXECUTOR in p.cmdline()) for each in parents)
        assert first != second
        parents[0][0].kill()  # the Python worker
        assert "was lost" in str(exit_error(launcher, "a"))
        launcher.start(["a"], BOOTSTRAP)
        assert probe_of(launcher, "a")["gpus"] == os.getenv("CUDA_VISIBLE_DEVICES")
        assert launcher.poll()["b"].state == "running"


def test_a_peer_gets_its_gpu_and_the_others_queue(spark: Any) -> None:
    with launched(spark, dict.fromkeys("abc", PeerCommand(PROBE.module, (), gpus=1))) as launcher:
        poll_until(launcher, lambda found: sum(s.state == "running" for s in found.values()) == 2)
        states = sorted(launcher.poll().items(), key=lambda item: item[1].state)
        assert states[0][1] == PeerStatus("pending", "tasks are queued or starting")
        assert [probe_of(launcher, name)["gpus"] for name, _ in states[1:]] == ["7", "7"]


def test_another_version_or_none_is_one_line(spark: Any, tmp_path: Path) -> None:
    peer = {"a": PeerCommand("paramserver", ("start", "--name", "a"))}
    with launched(
        spark, peer, BootstrapInfo(bytes(32), "127.0.0.1:1", remote=True, version="0.0.1")
    ) as launcher:
        error = exit_error(launcher, "a")
    assert isinstance(error, NotReady)
    assert "install the same version" in str(error)

    bare = tmp_path / "python"
    libraries = os.pathsep.join(map(str, Path(os.environ["SPARK_HOME"]).glob("python/lib/*.zip")))
    bare.write_text(f'#!/bin/sh\nPYTHONPATH={libraries} exec {sys.executable} -S -P "$@"\n')
    bare.chmod(0o755)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(spark.sparkContext, "pythonExec", str(bare))
        with launched(spark, peer) as launcher:
            error = exit_error(launcher, "a")
    assert isinstance(error, NotReady)
    assert "install this version on every executor" in str(error)
    assert "\n" not in str(error)


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"peers": 5}, NotReady, "5 task slots of 1 CPU at once, but Spark offers 4"),
        ({"cpus": 3}, NotReady, "of 3 CPU at once, but Spark offers 0"),
        ({"peers": 3, "gpus": 1}, NotReady, "and 1 GPU at once, but Spark offers 2"),
        ({"launch__spark__master": "yarn"}, UserError, "has another spark.master"),
    ],
)
def test_impossible_requests_are_refused(
    spark: Any, tmp_path: Path, options: dict[str, Any], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        paramserver.train("digits", on="spark", output=tmp_path / "out", **options)


@pytest.mark.long
def test_a_range_grows_and_ctrl_c_keeps_the_session(spark: Any, tmp_path: Path) -> None:
    events = tmp_path / "events.jsonl"

    def joined() -> int:
        lines = events.read_text().split("\n")[:-1] if events.exists() else []
        return len({e["worker"] for e in map(json.loads, lines) if e["kind"] == "joined"})

    def disturb(blocker: SparkLauncher) -> None:
        try:
            wait_for(lambda: joined() == 1, joined, START_TIMEOUT)
            blocker.stop()
            wait_for(lambda: joined() == 2, joined, START_TIMEOUT)
        finally:
            os.kill(os.getpid(), signal.SIGINT)

    frame = spark.range(500).selectExpr("sin(id) AS x", "sin(id) > 0 AS y")
    with launched(spark, {"a": PROBE}, cpus=2) as blocker, ThreadPoolExecutor(1) as thread:
        probe_of(blocker, "a")
        disturbed = thread.submit(disturb, blocker)
        options = {
            "peers": "1:2",
            "cpus": 2,
            "epochs": 100_000,
            "early_stopping__patience": 100_000,
        }
        with pytest.raises(KeyboardInterrupt, match="was stopped"):
            paramserver.train(frame, on="spark", device="numpy", output=tmp_path, **options)
        disturbed.result()
    assert paramserver.load(tmp_path).predict_classes({"x": 0.5}).dtype == bool
    assert frame.count() == 500


def test_rows_are_streamed_in_order(spark: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "CHUNK_BYTES", 800)
    batches = list(reader.stream_frame(spark.range(0, 4000, 1, 3)))
    assert max(map(len, batches)) <= 100
    assert [n for batch in batches for n in batch["id"].to_pylist()] == list(range(4000))
    with pytest.raises(DataError, match=r"^Spark failed to compute the DataFrame: .*broken.*$"):
        list(reader.stream_frame(spark.range(1).selectExpr("int(raise_error('broken')) AS x")))


def test_classifier_in_a_saved_pipeline(spark: Any, tmp_path: Path) -> None:
    rng = np.random.default_rng(0)  # the bounds on the metrics do not hold for every sample
    rows = [
        (
            *(n, float(a), float(b), ["Oslo", "Lima", None][n % 3]),
            datetime(2024, 1, 1) + timedelta(hours=n),
            Row(depth=float(b)),
            Vectors.sparse(5000, {n % 7 * 700: 1.0}),
            float(a + b + rng.normal(0, 0.3) > 0),
        )
        for n, (a, b) in enumerate(rng.normal(size=(600, 2)))
    ]
    names = ["id", "a", "b", "home.city", "at", "well", "words", "label"]
    frame = spark.createDataFrame(rows, names).coalesce(1)
    features = ["features", "home.city", "at", "well", "words"]
    classifier = SparkClassifier(featuresCol=features, device="numpy", epochs=1, peers=1)
    classifier.save(str(tmp_path / "estimator"))
    classifier = SparkClassifier.load(str(tmp_path / "estimator"))
    pipeline = Pipeline(
        stages=[VectorAssembler(inputCols=["a", "b"], outputCol="features"), classifier]
    )
    fitted = pipeline.fit(frame, {classifier.epochs: 8, classifier.probabilityCol: "p"})
    result = fitted.stages[1].result
    assert result.epochs == 8
    assert not Path(result.output).exists()

    fitted.save(str(tmp_path / "pipeline"))
    output = PipelineModel.load(str(tmp_path / "pipeline")).transform(frame).cache()
    assert output.columns == [*names, "features", "rawPrediction", "p", "prediction"]
    found = output.withColumn("p", vector_to_array("p")).withColumn("features", sql.array("a", "b"))
    table = found.drop("words", "rawPrediction").toArrow().to_pydict()
    table["words"] = pa.array(
        [{n % 7 * 700: 1.0} for n in table["id"]], pa.map_(pa.int64(), pa.float64())
    )
    model = paramserver.load(next((tmp_path / "pipeline/stages").glob("1_*")))
    read = list(model.schema.tabular.columns)
    assert read == ["features", "home.city", "at", "well.depth", "words"]
    np.testing.assert_array_equal(table["p"], model.predict(table))
    np.testing.assert_array_equal(table["prediction"], model.predict_classes(table))

    area = BinaryClassificationEvaluator(numBins=0).evaluate(output)
    assert area == pytest.approx(
        roc_auc_score(table["label"], np.array(table["p"])[:, 1]), abs=1e-3
    )
    assert area > 0.8
    loss = MulticlassClassificationEvaluator(metricName="logLoss", probabilityCol="p").evaluate(
        output
    )
    assert loss == pytest.approx(log_loss(table["label"], np.float32(table["p"])), rel=1e-3)

    with pytest.raises(DataError, match="lacks the model's column 'features'"):
        fitted.stages[1].transform(frame)
    with pytest.raises(DataError, match="already has the output column"):
        fitted.stages[1].transform(output)
    with pytest.raises(ModelError, match="cannot load a model from"):
        SparkModel.load(str(tmp_path / "estimator"))


def test_regressor(spark: Any, tmp_path: Path) -> None:
    frame = spark.range(0, 600, 1, 1).selectExpr("sin(id) AS x", "100 + 9 * sin(id) AS label")
    regressor = SparkRegressor(featuresCol="x", device="numpy", epochs=10, outputDir=tmp_path)
    model = regressor.fit(frame)
    output = model.transform(frame)
    assert output.columns == ["x", "label", "prediction"]
    assert RegressionEvaluator(metricName="r2").evaluate(output) > 0.8
    assert Path(model.result.output).parent == tmp_path
    assert model.result.settings["data"]["test"] == 0


def test_executors_map_the_rows_of_a_sparse_model(
    spark: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = pa.table({"user": [f"u{i % 50}" for i in range(500)], "label": np.arange(500) % 2})
    layers = paramserver.Sequential(paramserver.Layer("factorization_machine"))
    directory = tmp_path / "run"
    paramserver.train(data=table, model=layers, epochs=3, device="numpy", output=directory)
    expected = paramserver.load(directory).predict(table)[:, 1]
    model = SparkModel(directory)
    shutil.rmtree(directory)
    model.save(str(tmp_path / "saved"))
    monkeypatch.setattr(TrainedModel, "__getstate__", lambda _: pytest.fail("rows were pickled"))
    frame = spark.createDataFrame(table).repartition(2)
    for one in (model, model, SparkModel.load(str(tmp_path / "saved"))):
        rows = one.transform(frame).select("user", vector_to_array("probability")[1]).collect()
        assert dict(rows) == pytest.approx(
            dict(zip(table["user"].to_pylist(), expected, strict=True))
        )
    assert np.ptp(expected) > 0.2


def test_invalid_parameters_and_frames(spark: Any) -> None:
    frame = spark.range(9).selectExpr("id AS x", "id % 2 AS label")
    with pytest.raises(ConfigurationError, match=r"no parameter labelcol.*labelCol"):
        SparkClassifier(labelcol="y")
    with pytest.raises(DataError, match="set featuresCol"):
        SparkClassifier().fit(frame)
    with pytest.raises(DataError, match="no column 'y'"):
        SparkClassifier(featuresCol="x", labelCol="y").fit(frame)
    with pytest.raises(ConfigurationError, match="is also in featuresCol"):
        SparkClassifier(featuresCol=["x", "label"]).fit(frame)
    with pytest.raises(DataError, match="would collect"):
        paramserver.train((frame, np.arange(9)))


@pytest.mark.long
def test_a_million_rows(spark: Any, tmp_path: Path) -> None:
    numbers = [f"sin(id * {index + 1.37}D) AS x{index}" for index in range(8)]
    spark.range(0, 1_000_000, 1, 1).selectExpr(
        "id", *numbers, "concat('city ', id % 20) AS city"
    ).selectExpr("*", "int(x0 + x1 * x2 > 0) + int(x3 > 0.5) AS label").write.parquet(
        str(tmp_path / "rows")
    )
    frame = spark.read.parquet(str(tmp_path / "rows"))
    features = frame.columns[1:-1]

    def measured(what: str, action: Callable[[], Any]) -> Any:
        def cpu() -> float:
            processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
            return sum(sum(process.cpu_times()[:4]) for process in processes)

        wall = time.monotonic()
        used = cpu()
        result = action()
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
        print(
            f"{what}: {time.monotonic() - wall:.0f} s, {cpu() - used:.0f} CPU s, driver {peak} MB"
        )
        return result

    measured("before", lambda: None)
    classifier = SparkClassifier(featuresCol=features, device="numpy", epochs=1, batchSize=2048)
    model = measured("fit", lambda: classifier.fit(frame.coalesce(1)))
    output = model.transform(frame).select(
        "id", "prediction", vector_to_array("probability").alias("p")
    )
    measured("transform", lambda: output.write.parquet(str(tmp_path / "output")))
    model.save(str(tmp_path / "model"))

    done = run("paramserver", "predict", "model", "rows", "-o", "p.npy", cwd=tmp_path, seconds=600)
    assert done.returncode == 0, done.stderr
    expected = np.load(tmp_path / "p.npy")
    table = pq.read_table(tmp_path / "output").sort_by("id")
    assert expected.shape == (1_000_000, 3)
    np.testing.assert_array_equal(table["p"].combine_chunks().flatten(), expected.ravel())
    np.testing.assert_array_equal(table["prediction"], expected.argmax(axis=1))
    assert (
        np.mean(expected.argmax(axis=1) == pq.read_table(tmp_path / "rows")["label"].to_numpy())
        > 0.8
    )
