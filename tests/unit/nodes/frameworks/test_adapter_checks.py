"""The warning and the refusals that the adapters share."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from nodes.frameworks.adapters.checks import check_whole_model, refuse_sharding
from nodes.frameworks.versions import warn_if_untested
from paramserver.errors import UserError


class Model:
    def __init__(self, *devices, **attributes):
        self.weights = [SimpleNamespace(device=device) for device in devices]
        vars(self).update(attributes)

    def modules(self):
        return [self]

    def parameters(self):
        return self.weights


def test_an_untested_version_gets_one_warning(caplog):
    warn_if_untested.cache_clear()
    for version in ("2.6.9", "2.60.0rc1", "2.60.0rc1"):
        warn_if_untested("lightning", version)
    assert len(caplog.records) == 1
    assert "2.60.0rc1" in caplog.text


def test_settings_that_shard_are_refused_by_name():
    refuse_sharding(fsdp=[], deepspeed=None)
    with pytest.raises(UserError, match="FSDP"):
        refuse_sharding(fsdp=["full_shard"])
    with pytest.raises(UserError, match="DeepSpeed"):
        refuse_sharding(deepspeed="zero.json")


@pytest.mark.parametrize(
    ("model", "named"),
    [
        (type("Sharded", (Model,), {"__module__": "torch.distributed.fsdp.api"})("cpu"), "FSDP"),
        (Model("cpu", ds_id=0), "DeepSpeed"),
        (Model("cuda:0", "cuda:1"), "cuda:0, cuda:1"),
        (Model("meta", hf_device_map={"": "disk"}), "disk"),
    ],
)
def test_a_model_that_is_not_whole_is_refused_by_name(model, named):
    check_whole_model(Model("cuda:0", "cuda:0", hf_device_map={"": 0}))
    with pytest.raises(UserError, match=named):
        check_whole_model(model)
