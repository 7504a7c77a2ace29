from typing import Any

import pytest
from pydantic import ValidationError

from nodes.builtin.recipe.config import TrainConfig
from paramserver.config.address import is_loopback
from paramserver.config.sections import (
    ClusterConfig,
    DeviceConfig,
    PeerConfig,
    StatusConfig,
    ZooKeeperConfig,
)
from paramserver.config.spec.table import optimizer_spec


def rejection(section: type[Any], **values: object) -> str:
    with pytest.raises(ValidationError) as caught:
        section(**values)
    errors = caught.value.errors()
    assert len(errors) == 1
    key = (errors[0].get("ctx") or {}).get("key", ".".join(map(str, errors[0]["loc"])))
    return f"{key}: {errors[0]['msg']}"


def test_defaults_are_the_documented_ones() -> None:
    cluster = ClusterConfig()
    train = TrainConfig()
    assert (cluster.peers, cluster.shards, cluster.workers) == (2, None, None)
    assert (cluster.replicas, cluster.min_workers, cluster.timeout) == (2, 1, 10.0)
    assert cluster.session_timeout == 4.0
    assert (train.batch_size, train.epochs, train.local_steps) == (128, 5, 1)
    assert (train.optimizer, train.learning_rate, train.microbatches) == ("momentum", 0.1, None)
    assert DeviceConfig().select == "auto"
    assert StatusConfig().port == 0


def test_topologies_exclude_each_other() -> None:
    dedicated = ClusterConfig(shards=2, workers=3)
    assert dedicated.dedicated
    assert (dedicated.shard_count, dedicated.worker_count) == (2, 3)
    both = ClusterConfig(peers=3)
    assert not both.dedicated
    assert (both.shard_count, both.worker_count) == (3, 3)
    assert "not both" in rejection(ClusterConfig, peers=2, shards=1, workers=1)
    assert rejection(ClusterConfig, shards=2).startswith("shards: requires")
    alone = ClusterConfig(workers=3)
    assert (alone.dedicated, alone.shard_count, alone.worker_count) == (True, 1, 3)


@pytest.mark.parametrize("values", [{}, {"peers": 3}, {"workers": 2}, {"shards": 2, "workers": 2}])
def test_cluster_config_round_trips(values: dict[str, int]) -> None:
    cluster = ClusterConfig(**values)
    assert ClusterConfig.model_validate(cluster.model_dump(mode="json")) == cluster


def test_timeout_and_session_timeout_defaults_depend_on_each_other() -> None:
    for timeout in (1e-3, 0.5, 2.0):
        assert ClusterConfig(timeout=timeout).session_timeout == pytest.approx(0.4 * timeout)
    assert ClusterConfig(timeout=3).session_timeout == pytest.approx(1.2)
    assert ClusterConfig(timeout=1000.0).session_timeout == 4.0
    assert ClusterConfig(session_timeout=5.0).timeout == 10.0
    assert ClusterConfig(session_timeout=25.0).timeout == 25.0
    assert rejection(ClusterConfig, timeout=2.0, session_timeout=3.0).startswith("session_timeout:")


def test_longer_failure_timeout_raises_the_other_timeouts() -> None:
    for seconds, others in (1, (4, 10)), (2, (4, 10)), (15, (30, 75)):
        cluster = ClusterConfig(failure_timeout=seconds)
        assert (cluster.session_timeout, cluster.timeout) == others
        assert ClusterConfig.model_validate(cluster.model_dump(mode="json")) == cluster
    for values in {"failure_timeout": 0.5}, {"failure_timeout": 5.0, "timeout": 10.0}:
        assert rejection(ClusterConfig, **values).startswith("failure_timeout:")


def test_microbatches_raise_the_minibatch_unless_it_is_given() -> None:
    assert TrainConfig(microbatches=200).batch_size == 200
    assert TrainConfig(microbatches=2).batch_size == 128


def test_certificate_implies_tls() -> None:
    assert not ZooKeeperConfig().tls
    assert ZooKeeperConfig(ca_file="a").tls
    assert rejection(ZooKeeperConfig, ca_file="a", tls=False).startswith("tls: must be true with")
    assert rejection(ZooKeeperConfig, key_file="a").startswith("key_file: requires")


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "10.0.0.5", "trainer.example"])
def test_binding_beyond_loopback_needs_a_secret(host: str) -> None:
    assert rejection(ClusterConfig, host=host).startswith(f"host: {host} is reachable")
    assert ClusterConfig(host=host, insecure=True).host == host
    assert ClusterConfig(host=host, secret_file="secret").secret_file is not None


@pytest.mark.parametrize(
    ("host", "inside"),
    [
        ("127.0.0.1", True),
        ("127.9.9.9", True),
        ("::1", True),
        ("[::1]", True),
        ("localhost", True),
        ("0.0.0.0", False),
        ("192.168.1.1", False),
        ("host", False),
    ],
)
def test_loopback_is_detected_without_dns(host: str, inside: bool) -> None:
    assert is_loopback(host) is inside


@pytest.mark.parametrize(
    ("section", "values"),
    [
        (TrainConfig, {"epochs": "3"}),
        (TrainConfig, {"epochs": 3.0}),
        (TrainConfig, {"epochs": True}),
        (TrainConfig, {"epochs": 0}),
        (TrainConfig, {"momentum": 1.0}),
        (TrainConfig, {"momentum": float("nan")}),
        (TrainConfig, {"local_steps": 0}),
        (TrainConfig, {"clip_norm": 0.0}),
        (TrainConfig, {"clip_value": -1.0}),
        (TrainConfig, {"weight_decay": -0.1}),
        (TrainConfig, {"warmup": -1}),
        (TrainConfig, {"warmup": 10**400}),
        (TrainConfig, {"learning_rate": 10**400}),
        (TrainConfig, {"microbatches": 200, "batch_size": 100}),
        (TrainConfig, {"optimizer": "adamax"}),
        (TrainConfig, {"epoch": 3}),
        (ClusterConfig, {"timeout": 0}),
        (ClusterConfig, {"timeout": 1e-5, "session_timeout": 1e-6}),
        (ClusterConfig, {"timeout": float("inf")}),
        (ClusterConfig, {"port": 70000}),
        (ClusterConfig, {"name": "a/b"}),
        (ClusterConfig, {"insecure": 1}),
        (DeviceConfig, {"cores": 0}),
        (DeviceConfig, {"memory": 0}),
        (DeviceConfig, {"select": ""}),
        (PeerConfig, {"train": {}}),
    ],
)
def test_invalid_values_are_rejected(section: type[Any], values: dict[str, object]) -> None:
    rejection(section, **values)


def test_all_hyperparameters_reach_the_optimizer() -> None:
    train = TrainConfig(
        optimizer="adam",
        learning_rate=[[0, 0.1], [100, 0.01]],
        warmup=5,
        beta1=0.5,
        beta2=0.9,
        decay=0.8,
        epsilon=1e-6,
        momentum=0.3,
        weight_decay=0.02,
        l1=0.03,
        reset_every=7,
    )
    optimizer = train.build_optimizer()
    assert (optimizer.name, optimizer.beta1, optimizer.beta2) == ("adam", 0.5, 0.9)
    assert (optimizer.decay, optimizer.epsilon, optimizer.momentum) == (0.8, 1e-6, 0.3)
    assert (optimizer.learning_rate, optimizer.warmup) == (((0, 0.1), (100, 0.01)), 5)
    assert optimizer.reset_every == 7
    spec = optimizer_spec(optimizer)
    assert (spec.weight_decay, spec.l1) == (0.02, 0.03)


def test_status_host_defaults_to_a_loopback_cluster_host() -> None:
    def page(peer: str, **status: str) -> str:
        cluster = {"host": peer, "insecure": True}
        return PeerConfig.model_validate({"cluster": cluster, "status": status}).status.host

    assert page("[::1]") == "::1"
    assert page("0.0.0.0") == "127.0.0.1"
    assert page("::1", host="127.0.0.1") == "127.0.0.1"
