"""The section ``launch``: the cluster manager that starts a run's peers, and their resources."""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import AfterValidator, BeforeValidator, Field

from paramserver.config.manager_names import ManagerName
from paramserver.config.sections import FilePath, Seconds, Section, Text, parse_size

MIN_PEER_BYTES = 100 << 20
"""Minimum memory use of one peer."""
_RESERVED_SBATCH_OPTION = re.compile(
    r"--(array|clusters|error|job-name|nodes|ntasks|output|requeue|wait|wrap)(=|\Z)"
)


def _parse_memory(value: object) -> object:
    value = parse_size(value)
    if isinstance(value, int) and value < MIN_PEER_BYTES:
        raise ValueError(f"a peer needs at least {MIN_PEER_BYTES >> 20}M; give a unit, as in 4G")
    return value


def _check_gpus(value: object) -> object:
    if isinstance(value, int | float) and value > 1:
        raise ValueError("a peer computes on one GPU: start more peers instead")
    return value


def _split_hosts(value: object) -> object:
    return [host.strip() for host in value.split(",")] if isinstance(value, str) else value


def check_host(host: str) -> str:
    """Return a destination of ``ssh``, or raise `ValueError` if it is none."""
    # ssh may paste the name into a ProxyCommand, where it must be neither an option nor shell syntax.
    if re.fullmatch(r"(ssh://)?(\w[\w.@-]*@)?[\w:\[][\w.:%\[\]-]*", host) is None:
        raise ValueError(f"{host!r} is not a host, such as gpu-box or me@10.0.0.7")
    if host.count(":") == 1 and not host.startswith("ssh://"):
        raise ValueError(f"write a host with a port as ssh://{host}")
    return host


def _check_host_gpus(text: str) -> str:
    if re.fullmatch(r"[^=]+=[\w./-]+(,[\w./-]+)*", text) is None:
        raise ValueError(f"{text!r} is not a host with its GPUs, such as gpu-box=0,2")
    return text


class SshConfig(Section):
    """The section ``launch.ssh``. A recipe file cannot set its first four keys.

    Attributes:
        hosts: The machines (``--hosts``), as ``ssh`` names them: "gpu-box", "me@10.0.0.7" or
            "ssh://gpu-box:2222". "localhost" is this machine, and needs no SSH server. A host that is
            named N times gets at least N workers.
        options: Further options of ``ssh``, such as ``["-J", "gateway"]``.
        python: An existing Python on the hosts, such as "~/venv/bin/python", that has paramserver's
            dependencies and the script's. By default, each host installs them into its cache.
        packages: Further requirements for the hosts to install, such as ``["jax[cuda13]"]``. One that
            has a version or a URL replaces the project's.
        driver: The host that runs the driver of ``run`` and ``train`` (``--driver``). The default is
            the first remote host that all others reach. With "localhost", it runs in the command.
        tunnel: Whether the shards stay on this machine, and the workers reach them through ``ssh -R``.
            By default they do if a host and this machine cannot connect to each other directly.
        gpus: The GPUs to use on some of the hosts (``--host-gpus``), such as ``["gpu-box=0,2"]``. The
            other hosts use all of theirs.
        cache_size: The size beyond which a host deletes the environments that no run is using, in
            bytes or with a binary unit: "20G".
        install_timeout: Seconds after which a host that is still installing is left out.
    """

    hosts: Annotated[
        list[Annotated[str, AfterValidator(check_host)]], BeforeValidator(_split_hosts)
    ] = Field(default_factory=list)
    options: list[Text] = Field(default_factory=list)
    python: Text | None = None
    packages: list[Text] = Field(default_factory=list)
    driver: Text | None = None
    tunnel: bool | None = None
    gpus: list[Annotated[str, AfterValidator(_check_host_gpus)]] = Field(default_factory=list)
    cache_size: Annotated[int, Field(ge=0), BeforeValidator(parse_size)] = 20 << 30
    install_timeout: Seconds = 3600.0

    @property
    def gpus_by_host(self) -> dict[str, tuple[str, ...]]:
        """The content of ``gpus``, by host. The entries for one host are merged."""
        chosen: dict[str, tuple[str, ...]] = {}
        for entry in self.gpus:
            host, _, gpus = entry.partition("=")
            chosen[host] = tuple(dict.fromkeys([*chosen.get(host, ()), *gpus.split(",")]))
        return chosen


class RayConfig(Section):
    """The section ``launch.ray``.

    Attributes:
        address: The head node's ``HOST:PORT``, "auto" for the cluster that runs on this machine, or
            "local" for a new one. Defaults to the connection that this process already has, then to
            ``RAY_ADDRESS``, then to the cluster on this machine, and then to a new one. A recipe
            file cannot set this key.
        wait_for_nodes: Wait in the queue even if the cluster is too small and has no autoscaler that
            could enlarge it, for example while its nodes are still joining.
    """

    address: Text | None = None
    wait_for_nodes: bool = False


class SparkConfig(Section):
    """The section ``launch.spark``: the application to create if the process has no Spark session.

    Attributes:
        master: The master URL, such as "spark://host:7077" or "yarn". Defaults to that of
            ``spark-submit`` or ``spark-defaults.conf``, and else to "local[*]". A recipe file
            cannot set this key.
        conf: Spark properties, such as ``{"spark.executor.cores" = 4}``. A recipe file cannot set
            them. They are saved with the run, so keep passwords in ``spark-defaults.conf``.
    """

    master: Text | None = None
    conf: dict[str, str | bool | int | float] = Field(default_factory=dict)


def _minutes_as_text(value: object) -> object:
    return str(value) if type(value) is int else value


def _check_sbatch_option(option: str) -> str:
    if not option.startswith("--"):
        raise ValueError(f"{option!r} is not a long option, such as --constraint=a100")
    if reserved := _RESERVED_SBATCH_OPTION.match(option):
        raise ValueError(f"--{reserved[1]} cannot be changed: each peer is one job with one task")
    return option


class SlurmConfig(Section):
    """The section ``launch.slurm``.

    Attributes:
        partition: The partition to submit to; several are separated by commas.
        account: The account to charge.
        qos: The quality of service.
        time: The time limit of each peer's job, as for ``sbatch --time``: minutes, "4:00:00" or "2-0".
        options: Further options of ``sbatch``, such as ``["--constraint=a100"]``. A recipe file
            cannot set this key.
        setup: Lines of Bash to run before each peer, such as ``["module load cuda"]``. A recipe file
            cannot set this key.
        directory: A directory that the compute nodes share with this machine, for the secret and the
            output of running jobs. Defaults to the run's directory.
        submit: Whether to submit jobs even from inside an allocation. By default, the peers run as job
            steps of the allocation, and ``partition``, ``account``, ``qos``, ``time`` and ``options``
            are unused.
    """

    partition: Text | None = None
    account: Text | None = None
    qos: Text | None = None
    time: Annotated[Text, BeforeValidator(_minutes_as_text)] | None = None
    options: list[Annotated[Text, AfterValidator(_check_sbatch_option)]] = Field(
        default_factory=list
    )
    setup: list[Text] = Field(default_factory=list)
    directory: FilePath | None = None
    submit: bool = False


class KubernetesConfig(Section):
    """The section ``launch.kubernetes``.

    Attributes:
        image: The peers' container image, with the driver's version of paramserver. Required.
        context: The kubeconfig context. Defaults to the current one; in a pod without a kubeconfig,
            the pod's service account is used.
        namespace: Defaults to that of the context or the pod.
        gpu_resource: The resource that ``launch.gpus`` requests, such as "amd.com/gpu".
        pod_template: A YAML file with a partial pod, which is merged into each peer's pod: node
            selectors, tolerations, pull secrets, volumes. The container's name is "peer".
    """

    image: Text | None = None
    context: Text | None = None
    namespace: Annotated[str, Field(pattern=r"^[a-z0-9-]{1,63}$")] | None = None
    gpu_resource: Text = "nvidia.com/gpu"
    pod_template: FilePath | None = None


class LaunchConfig(Section):
    """The section ``launch``: what starts the peers of a run, unless it joins a running cluster.

    A resumed run takes none of these keys from its checkpoint.

    Attributes:
        on: The cluster manager: "local" (child processes), "ssh", "ray", "spark", "slurm" or
            "kubernetes".
        gpus: GPUs per worker: 0, 1, or a fraction if the cluster manager can share a GPU. With 0, a
            worker on a cluster manager computes on its CPU cores.
        memory: Memory to reserve per peer on a cluster manager, in bytes or with a binary unit: "4G".
            Defaults to the cluster manager's default.
        queue_timeout: Seconds to wait for the cluster manager to start enough peers.
        env: The names of the environment variables that ``--env`` sends to the peers. No key holds
            their values. A recipe file cannot set this key or the next two.
        env_files: The files that ``--env-file`` has read. Only that option reads a file.
        env_from_files: The names of the variables that it has found in them.
        ssh: Settings for SSH.
        ray: Settings for Ray.
        spark: Settings for Spark.
        slurm: Settings for Slurm.
        kubernetes: Settings for Kubernetes.
    """

    on: ManagerName = "local"
    gpus: Annotated[float, Field(ge=0), BeforeValidator(_check_gpus)] = 0.0
    memory: Annotated[int, BeforeValidator(_parse_memory)] | None = None
    queue_timeout: Seconds = 86_400.0
    env: list[Text] = Field(default_factory=list)
    env_files: list[FilePath] = Field(default_factory=list)
    env_from_files: list[Text] = Field(default_factory=list)
    ssh: SshConfig = Field(default_factory=SshConfig)
    ray: RayConfig = Field(default_factory=RayConfig)
    spark: SparkConfig = Field(default_factory=SparkConfig)
    slurm: SlurmConfig = Field(default_factory=SlurmConfig)
    kubernetes: KubernetesConfig = Field(default_factory=KubernetesConfig)

    @property
    def variable_names(self) -> list[str]:
        """The names of all environment variables that are sent to the peers."""
        return sorted({*self.env, *self.env_from_files})
