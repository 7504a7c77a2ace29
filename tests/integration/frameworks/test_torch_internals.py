"""What we rely on in each of PyTorch's private names. Run these first on a new version."""

from __future__ import annotations

import multiprocessing
import re
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import paramserver.torch
from nodes.frameworks.torch import internals
from nodes.frameworks.versions import warn_if_untested
from nodes.frameworks.worker.stalls import is_compiling
from tests.harness.scripts import new_script


def test_every_name_has_a_test() -> None:
    source = Path(internals.__file__).read_text()
    names = re.findall(r"(?m)^(?:def |class )?([A-Za-z]\w*)(?:\(|:| =)", source)
    assert names
    assert {*names} <= {*re.findall(r"internals\.(\w+)", Path(__file__).read_text())}


def test_an_untested_version_gets_one_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    warn_if_untested.cache_clear()
    for version in (torch.__version__, "2.99.0+cu130", "2.99.0+cu130"):
        monkeypatch.setattr(torch, "__version__", version)
        with new_script():
            paramserver.torch.prepare(nn.Linear(1, 1))
    (message,) = caplog.messages
    assert "2.99.0" in message


def test_the_tables_of_a_module() -> None:
    module = nn.Linear(1, 1, bias=False)
    module.child = nn.ReLU()
    module.register_buffer("kept", None)
    module.register_buffer("cache", torch.ones(1), persistent=False)
    assert vars(module).keys() - internals.MODULE_ATTRIBUTES == {"in_features", "out_features"}
    tensors = [name for table in internals.TENSOR_TABLES for name in vars(module)[table]]
    assert tensors == ["weight", "bias", "kept", "cache"]
    assert vars(module)[internals.CHILD_TABLE] == {"child": module.child}
    buffers = internals.buffers_of(module)
    assert [internals.is_persistent(module, name) for name in buffers] == [True, False]
    buffers["kept"] = module.cache
    assert module.kept is module.cache


def test_normalization_layers() -> None:
    layers = [nn.BatchNorm3d(1), nn.LazyBatchNorm1d(), nn.InstanceNorm1d(1), nn.LayerNorm(1)]
    assert [*map(internals.is_batch_norm, layers)] == [True, True, False, False]
    assert [*map(internals.is_normalization, layers)] == [True, True, True, False]


def test_hooks_have_increasing_ids() -> None:
    module = nn.Linear(1, 1)
    first = internals.next_hook_id()
    for kind in ("forward", "forward_pre", "full_backward", "full_backward_pre"):
        getattr(module, f"register_{kind}_hook")(print)
    module.weight.register_hook(print)
    assert internals.hooks_of(module) == [(first + index, print) for index in range(5)]


@pytest.mark.parametrize("method", ["register_hook", "register_post_accumulate_grad_hook"])
def test_gradient_hooks(method: str) -> None:
    tensor = torch.ones(1, requires_grad=True)
    with getattr(tensor, method)(print):
        assert internals.has_gradient_hooks(tensor)
    assert not internals.has_gradient_hooks(tensor)


def test_a_compiled_module() -> None:
    module = nn.Linear(1, 1)
    compiled = torch.compile(module, backend="eager")
    assert internals.uncompiled(compiled) is internals.uncompiled(module) is module
    names = nn.Sequential(compiled).state_dict()
    assert [*map(internals.plain_name, names)] == ["0.weight", "0.bias"]


def test_the_compiler_is_noticed_before_its_first_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch._dynamo.eval_frame.cached_backends", {})
    torch.compiler.disable(print)
    assert not internals.uses_compiler()
    torch.compile(lambda x: x, backend="eager")
    assert internals.uses_compiler()


@pytest.mark.filterwarnings("ignore:.*script_method:DeprecationWarning")
def test_cuda_graphs_have_a_module_of_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    from torch._inductor.compile_fx import cudagraphify

    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "torch._inductor.cudagraph_trees", raising=False)
        assert not internals.may_use_cuda_graphs()
    cudagraphify(print, device_index=0, stack_traces=[], is_backward=True, is_inference=False)
    assert internals.may_use_cuda_graphs()


def test_a_version_counts_writes_except_through_data() -> None:
    tensor = torch.ones(2)
    before = internals.version_of(tensor)
    tensor.data.add_(tensor)
    assert internals.version_of(tensor) == before
    tensor.detach()[:1].add_(1)
    assert internals.version_of(tensor) > before


def test_sparse_parts_keep_duplicates() -> None:
    tensor = torch.sparse_coo_tensor([[1, 1]], [2, 3], check_invariants=True)
    assert [part.tolist() for part in internals.sparse_parts(tensor)] == [[[1, 1]], [2, 3]]


def test_each_tensor_is_copied_and_converted() -> None:
    targets = [torch.zeros(1), torch.zeros(2, dtype=torch.bfloat16)]
    internals.copy_each(targets, torch.arange(1.0, 4).split([1, 2]))
    assert [target.tolist() for target in targets] == [[1], [2, 3]]


def test_each_backward_pass_has_its_own_id() -> None:
    ids = []
    module = nn.Linear(1, 1)
    for parameter in module.parameters():
        parameter.register_hook(lambda _: ids.append(internals.backward_pass_id()))
    for _ in range(2):
        module(torch.ones(1)).backward()
    assert ids[0] == ids[1] != ids[2] == ids[3]


def test_a_dispatch_mode_sees_the_backward_pass() -> None:
    seen = {}

    class Mode(internals.DispatchMode):
        def __torch_dispatch__(self, operator: Any, _: Any, args: Any, kwargs: Any) -> Any:
            seen[operator.overloadpacket.__name__] = internals.argument_names(operator)
            return operator(*args, **kwargs)

    with Mode():
        torch.ones(1, requires_grad=True).tanh().backward()
    assert seen["tanh_backward"] == ["grad_output", "output"]


def test_a_scheduler_reads_whether_its_optimizer_has_stepped() -> None:
    optimizer = torch.optim.SGD([torch.ones(1)])
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    assert not internals.has_stepped(optimizer)
    optimizer.step()
    assert internals.has_stepped(optimizer)
    internals.set_stepped(optimizer, stepped=False)
    with pytest.warns(UserWarning, match="before"):
        scheduler.step()


def test_a_scaler_remembers_an_optimizer_until_its_update() -> None:
    scaler = torch.amp.GradScaler("cpu")
    weight = torch.ones(1, requires_grad=True)
    optimizer = torch.optim.SGD([weight])
    for method in (scaler.unscale_, scaler.step):
        scaler.scale(weight).backward()
        assert not internals.has_unscaled(scaler, optimizer)
        method(optimizer)
        assert internals.has_unscaled(scaler, optimizer)
        scaler.update()


def test_the_scale_is_a_tensor() -> None:
    scaler = torch.amp.GradScaler("cpu", 8.0)
    assert scaler.scale(torch.ones(())).equal(internals.scale_of(scaler))


@pytest.mark.filterwarnings("ignore:.*is multi-threaded, use of fork")
def test_a_loaders_processes_stop() -> None:
    before = {*multiprocessing.active_children()}
    iterator = iter(torch.utils.data.DataLoader(range(9), num_workers=1))
    (process,) = {*multiprocessing.active_children()} - before
    internals.stop_loader_processes(iterator)
    process.join(30)
    assert not process.is_alive()


class Opaque(torch.Tensor):
    """Supports none of PyTorch's functions."""

    __torch_function__ = classmethod(lambda *_: NotImplemented)


def test_a_plain_view_bypasses_the_subclass() -> None:
    tensor = torch.ones(2).as_subclass(Opaque)
    assert internals.plain_view(tensor).tolist() == [1, 1]
    assert internals.call_plainly(torch.sum, tensor) == 2


def test_a_wrapper_has_no_elements() -> None:
    class Wrapper(torch.Tensor):
        __torch_dispatch__ = classmethod(lambda *_: NotImplemented)

    wrapper = internals.new_wrapper(Wrapper, (2, 3), (1, 2), torch.float16, "cpu")
    assert (type(wrapper), wrapper.stride(), wrapper.dtype) == (Wrapper, (1, 2), torch.float16)
    assert [*map(internals.has_elements, (wrapper, torch.ones(2)[1:]))] == [False, True]
    assert [*map(internals.has_own_dispatch, (Wrapper, Opaque))] == [True, False]


@pytest.mark.filterwarnings("ignore:.*quantized tensor creation")
@pytest.mark.parametrize("axis", [None, 0])
def test_an_empty_quantized_tensor_has_its_constants(axis: int | None) -> None:
    constants = (torch.tensor([0.5], dtype=torch.float64), torch.tensor([1]))
    tensor = internals.empty_quantized(*constants, axis, (1, 2), torch.qint8, "cpu")
    tensor.untyped_storage().fill_(7)
    assert tensor.dequantize().tolist() == [[3, 3]]


def test_a_gradient_shares_memory_only_while_a_view_exists() -> None:
    layer = nn.Linear(2, 2)
    layer(torch.ones(2, 2)).sum().backward()
    view = layer.weight.grad.detach()
    assert internals.shares_memory(layer.weight.grad)
    del view
    assert not internals.shares_memory(layer.weight.grad)


def test_a_compilation_is_recognized_but_not_its_result() -> None:
    seen = []

    def backend(graph: torch.fx.GraphModule, inputs: object) -> object:
        def forward(*tensors: torch.Tensor) -> object:
            seen.append(is_compiling())
            return graph(*tensors)

        seen.append(is_compiling())
        return forward

    torch.compile(lambda x: x + 1, backend=backend)(torch.ones(1))
    assert seen == [True, False]
