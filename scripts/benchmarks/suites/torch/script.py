"""The training script of the suite ``torch``: one model, data set and optimizer for every system.

Usage: ``script.py SETTINGS``, with the fields of `Settings` as a JSON object. It is started by its
path, so that a baseline does not import paramserver, which would slow down its restarts. It trains
until it is killed, and appends a line to a log before each forward pass.
"""

from __future__ import annotations

import importlib
import itertools
import json
import os
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from scripts.benchmarks.harness.pinning import keep_freed_memory, pin_process

EXAMPLES = 1 << 17
"""The length of the data set, which repeats the stored examples. Only the MLP finishes an epoch."""
CHECKPOINT_INTERVALS = {"cnn": 2, "mlp": 10}
"""Steps between DDP's checkpoints. The CNN's is near Young's optimum for a kill every 15 s."""
TORCHFT_TIMEOUT = timedelta(seconds=10)


class Settings(NamedTuple):
    """What to train, and how.

    Attributes:
        system: "paramserver", "python" for the same loop without a run, "ddp", "torchft" or "ray".
        model: "mlp", "cnn", "gpt2" or "lora".
        batch: Examples per step, over all workers.
        data: A .npy file of images, uint8 [n, 32, 32, 3], or of tokens, int64 [n, length].
        pretrained: The folder of the language model.
        faults: True to keep a ledger of the trained examples, and to write torchrun's checkpoints.
        directory: Receives the log and the checkpoints.
        cores: One core per rank of a baseline.
        keep_freed: True to make the allocator keep freed memory: faster, but fragmented.
        replica: The rank of a torchft replica.
        lighthouse: The address of torchft's coordinator.
    """

    system: str
    model: str
    batch: int
    data: str
    pretrained: str
    faults: bool
    directory: str
    cores: list[int]
    keep_freed: bool = True
    replica: int = 0
    lighthouse: str = ""


class Examples:
    """A map-style data set of (index, input)."""

    def __init__(self, path: str) -> None:
        self._stored = np.load(path, mmap_mode="r")

    def __len__(self) -> int:
        return EXAMPLES

    def __getitem__(self, index: int) -> tuple[int, Any]:
        return index, np.array(self._stored[index % len(self._stored)])


class Workload:
    """The model, the optimizer, the loss and the log, which all systems share."""

    def __init__(self, settings: Settings) -> None:
        if settings.keep_freed:
            keep_freed_memory()
        self.torch = torch = importlib.import_module("torch")
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        torch.manual_seed(1)
        self.settings = settings
        self.dataset = Examples(settings.data)
        self._has_images = settings.model in ("mlp", "cnn")
        self.model = {"mlp": self._mlp, "cnn": self._cnn}.get(
            settings.model, self._language_model
        )()
        self.model.train()
        self.trained = [p for p in self.model.parameters() if p.requires_grad]
        if self._has_images:
            options = {"lr": 0.01, "momentum": 0.9, "weight_decay": 5e-4}
            self.optimizer = torch.optim.SGD(self.trained, **options, fused=True)
        else:
            self.optimizer = torch.optim.AdamW(self.trained, lr=5e-5, fused=True)
        if settings.faults:
            # An example's element becomes nonzero when its gradient enters the weights.
            self.model.ledger = torch.nn.Parameter(torch.zeros(EXAMPLES))
            plain = {"momentum": 0.0, "weight_decay": 0.0}
            self.optimizer.add_param_group({"params": [self.model.ledger], **plain})
        Path(settings.directory).mkdir(exist_ok=True)
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
        self._log = os.open(Path(settings.directory, "events.jsonl"), flags)

    def _mlp(self) -> Any:
        """Return a small network, whose steps are much shorter than any pause."""
        nn = self.torch.nn
        return nn.Sequential(nn.Flatten(), nn.Linear(3072, 128), nn.ReLU(), nn.Linear(128, 10))

    def _cnn(self) -> Any:
        """Return a VGG-style network for CIFAR-10 with 0.55M parameters."""
        nn = self.torch.nn
        layers = []
        channels = 3
        for width in (32, 64, 128):
            for _ in range(2):
                convolution = nn.Conv2d(channels, width, 3, padding=1, bias=False)
                layers += [convolution, nn.BatchNorm2d(width), nn.ReLU(inplace=True)]
                channels = width
            layers += [nn.MaxPool2d(2), nn.Dropout(0.2)]
        head = nn.Linear(2048, 128), nn.ReLU(inplace=True), nn.Dropout(0.5), nn.Linear(128, 10)
        network = nn.Sequential(*layers, nn.Flatten(), *head)
        return network.to(memory_format=self.torch.channels_last)

    def _language_model(self) -> Any:
        transformers = importlib.import_module("transformers")
        model = transformers.AutoModelForCausalLM.from_pretrained(self.settings.pretrained)
        if self.settings.model == "lora":
            peft = importlib.import_module("peft")
            config = peft.LoraConfig(r=8, target_modules=["c_attn"], fan_in_fan_out=True)
            model = peft.get_peft_model(model, config)
        return model

    def loss(self, network: Any, step: int, indices: Any, inputs: Any) -> Any:
        """Log that the weights of ``step`` are here, and return a batch's mean loss."""
        faults = self.settings.faults
        examples = int(self.model.ledger.count_nonzero()) if faults else step * self.settings.batch
        line = {"time": time.time(), "pid": os.getpid(), "step": step, "examples": examples}
        os.write(self._log, json.dumps(line).encode() + b"\n")
        if not self._has_images:
            return network(input_ids=inputs, labels=inputs, use_cache=False).loss
        logits = network(inputs.permute(0, 3, 1, 2) / 127.5 - 1)
        loss = self.torch.nn.functional.cross_entropy(logits, indices % 10)
        return loss + self.model.ledger[indices].mean() if faults else loss

    def update(self) -> None:
        """Apply the step's gradient, which is clipped for the language models."""
        if not self._has_images:
            self.torch.nn.utils.clip_grad_norm_(self.trained, 1.0, foreach=True)
        self.optimizer.step()

    def share(self, rank: int, ranks: int) -> Any:
        """Return a function from a step to one rank's share of its batch."""
        torch = self.torch
        size = self.settings.batch
        order = torch.randperm(EXAMPLES, generator=torch.Generator().manual_seed(1))
        return lambda step: torch.utils.data.default_collate(
            [
                self.dataset[index]
                for index in order[step * size % EXAMPLES :][rank:size:ranks].tolist()
            ]
        )

    def state(self) -> dict[str, Any]:
        """Return what a restarted rank needs."""
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load(self, state: dict[str, Any]) -> None:
        """Continue from a result of `state`."""
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])


def train_with_paramserver(settings: Settings) -> None:
    """Train as a worker of `paramserver run`."""
    work = Workload(settings)
    loader = work.torch.utils.data.DataLoader(work.dataset, settings.batch, shuffle=True)
    prepare = importlib.import_module("paramserver.torch").prepare
    run = prepare(work.model, work.optimizer)
    for _ in run.epochs(1000):
        for batch in run.steps(loader):
            work.optimizer.zero_grad()
            for indices, inputs in batch:
                loss = work.loss(work.model, run.step, indices, inputs)
                run.backward(loss, weight=len(indices))
            work.update()


def train_with_torchrun(settings: Settings) -> None:
    """Train as a rank of torchrun."""
    rank = int(os.environ["RANK"])
    pin_process(os.getppid(), settings.cores[rank : rank + 1])
    importlib.import_module("torch").distributed.init_process_group("gloo")
    train_with_ddp(settings)


def train_with_ray(settings: Settings) -> None:
    """Train with Ray Train on the cluster at ``$RAY_ADDRESS``, set up to recover as fast as it can.

    It is elastic, and polls its workers every 0.1 s instead of every 2 s.
    """
    os.environ["RAY_TRAIN_HEALTH_CHECK_INTERVAL_S"] = "0.1"
    train, backend = map(importlib.import_module, ("ray.train", "ray.train.torch"))
    backend.TorchTrainer(
        lambda: train_with_ddp(settings),
        torch_config=backend.TorchConfig(backend="gloo"),
        scaling_config=train.ScalingConfig(num_workers=(1, 2), placement_strategy="STRICT_SPREAD"),
        run_config=train.RunConfig(
            storage_path=settings.directory, failure_config=train.FailureConfig(max_failures=-1)
        ),
    ).fit()


def train_with_ddp(settings: Settings) -> None:
    """Train as a rank of an initialized process group, from the checkpoint if there is one."""
    work = Workload(settings)
    torch = work.torch
    checkpoint = Path(settings.directory, "checkpoint.pt")
    first = 0
    rank = torch.distributed.get_rank()
    has_faults = settings.faults or settings.system == "ray"
    if checkpoint.exists():
        work.load(saved := torch.load(checkpoint))
        first = saved["step"]
    network = torch.nn.parallel.DistributedDataParallel(
        work.model,
        gradient_as_bucket_view=True,
        static_graph=True,
        forward_sync_buffers=False,
        init_sync=False,
    )
    share = work.share(rank, torch.distributed.get_world_size())
    for step in itertools.count(first):
        work.optimizer.zero_grad()
        work.loss(network, step, *share(step)).backward()
        work.update()
        if has_faults and rank == 0 and (step + 1) % CHECKPOINT_INTERVALS[settings.model] == 0:
            torch.save(work.state() | {"step": step + 1}, checkpoint.with_suffix(".new"))
            checkpoint.with_suffix(".new").replace(checkpoint)


def train_with_torchft(settings: Settings) -> None:
    """Train as a replica group of one rank, which gets its state from a live one."""
    pin_process(os.getppid(), [settings.cores[settings.replica]])
    work = Workload(settings)
    torchft = importlib.import_module("torchft")
    store = work.torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(TORCHFT_TIMEOUT),
        work.load,
        work.state,
        min_replica_size=1,
        timeout=TORCHFT_TIMEOUT,
        store_addr="127.0.0.1",
        store_port=store.port,
        lighthouse_addr=settings.lighthouse,
        replica_id=str(settings.replica),
        hostname="127.0.0.1",
        init_sync=False,
    )
    optimizer = torchft.Optimizer(manager, work.optimizer)
    share = work.share(settings.replica, len(settings.cores))
    while True:
        optimizer.zero_grad()
        step = manager.current_step()
        work.loss(work.model, step, *share(step)).backward()
        # Not its DistributedDataParallel: with Gloo, the survivor did not outlive a kill.
        gradients = [parameter.grad for parameter in work.model.parameters()]
        flat = work.torch.cat([gradient.reshape(-1) for gradient in gradients])
        manager.allreduce(flat).wait()
        for gradient, part in zip(
            gradients, flat.split([g.numel() for g in gradients]), strict=True
        ):
            gradient.copy_(part.view(gradient.shape))
        optimizer.step()


SYSTEMS = {
    "paramserver": train_with_paramserver,
    "python": train_with_paramserver,
    "ddp": train_with_torchrun,
    "ray": train_with_ray,
    "torchft": train_with_torchft,
}

if __name__ == "__main__":
    arguments = Settings(**json.loads(sys.argv[1]))
    SYSTEMS[arguments.system](arguments)
