"""The codecs' kernels are bit-identical to their references, also where denormals are flushed."""

from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any, get_args

import numpy as np
import pytest

from paramserver_kernels import codec as runners
from paramserver_kernels.codec import REFERENCE, Codec, CodecName, CodecRunner
from paramserver_kernels.device import programs
from paramserver_kernels.errors import KernelError, MalformedPayload, NotFinite
from paramserver_kernels.opencl import operations
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.opencl.operations import HostOperations
from paramserver_kernels.ops.codecs import PIECE, KernelRunner, decode, encode
from tests.harness.devices import without_inline_queue

CODECS = [Codec("bf16"), Codec("int8"), Codec("int4"), Codec("int2")]
CODECS += [Codec("top_k", 0.01), Codec("top_k", 0.5)]
each_codec = pytest.mark.parametrize("codec", CODECS, ids=lambda c: f"{c.name}-{c.density}")
LARGEST = np.finfo(np.float32).max


@pytest.fixture(scope="module")
def launch(opencl: OpenCLEngine) -> KernelRunner:
    with without_inline_queue() if opencl.device.inline is None else nullcontext():
        return HostOperations(opencl.info)


def inputs(rng: np.random.Generator, size: int) -> Iterator[np.ndarray]:
    """Yield pairs of values and a base or residual, whose sum and difference are finite."""
    noise = rng.standard_normal((2, size))
    for pair in (
        noise,
        noise * 0,  # of both signs
        noise * 1e-40,
        noise * 2.0 ** rng.integers(-130, -90, (2, size)),
        noise * np.logspace(-44, 37, size),
        np.sign(noise) * [[LARGEST], [0]],
        rng.integers(-2, 3, (2, size)),  # ties in magnitude
        rng.integers(-256, 257, (2, size)) * [[0.5], [0]],  # ties in rounding
    ):
        yield np.asarray(pair, np.float32)


def results(launch: KernelRunner | None, codec: Codec, pair: np.ndarray) -> dict[str, bytes]:
    """Run each variant of both operations, on arrays that are aligned to only four bytes."""
    values, other = pair
    words = codec.layout(pair.shape[1]).words
    found = {"residual": other.copy()}
    for name, options in (
        ("plain", {}),
        ("push", {"residual": found["residual"]}),
        ("pull", {"base": other}),
    ):
        payload = np.full(words + 1, 0xDEADBEEF, np.uint32)
        out = np.full(len(values) + 2, 7, "f4")
        encode(launch, codec, values, payload[1:], **options)
        decode(launch, codec, payload[1:], out[1:-1], base=options.get("base"))
        found |= {f"{name} payload": payload, f"{name} decoded": out}
    for divisor in 3, 2**40:  # the second makes some products denormal
        found[f"divided by {divisor}"] = out = np.empty_like(other)
        decode(launch, codec, payload[1:], out, base=other, factor=1 / divisor)
    return {name: array.tobytes() for name, array in found.items()}


def check(launch: KernelRunner, codec: Codec, rng: np.random.Generator, *sizes: int) -> None:
    for size in sizes:
        for case, pair in enumerate(inputs(rng, size)):
            ours = results(launch, codec, pair)
            expected = results(None, codec, pair)
            assert [name for name in ours if ours[name] != expected[name]] == [], (size, case)


@each_codec
def test_kernels_match_the_reference(
    launch: KernelRunner, codec: Codec, rng: np.random.Generator
) -> None:
    check(launch, codec, rng, 1, 15, 17, 63, 64, 65, 255, 256, 257)
    pair = rng.integers(-99, 99, (2, 4097)).astype(np.float32)  # two blocks of top-k
    assert results(launch, codec, pair) == results(None, codec, pair)


@pytest.mark.heavy
@each_codec
def test_many_blocks_match_the_reference(
    launch: KernelRunner, codec: Codec, rng: np.random.Generator
) -> None:
    check(launch, codec, rng, 4095, 4096, 4097, 2 * PIECE + 1)


@pytest.mark.long
@pytest.mark.heavy
def test_results_survive_contraction_and_flushed_denormals(
    opencl: OpenCLEngine, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = operations.source  # type: ignore[attr-defined]
    monkeypatch.setattr(programs, "OPTIONS", ["-w", "-cl-denorms-are-zero", "-cl-mad-enable"])
    monkeypatch.setattr(
        operations, "source", lambda *names: original(*names).replace("CONTRACT OFF", "CONTRACT ON")
    )
    launch = HostOperations(opencl.info)
    for codec in CODECS:
        check(launch, codec, rng, 257, 20_000)


@each_codec
@pytest.mark.parametrize("bad", [np.nan, -np.inf, LARGEST])
def test_what_is_not_finite_is_not_encoded(launch: KernelRunner, codec: Codec, bad: float) -> None:
    values = np.ones(300, np.float32)
    payload = np.empty(codec.layout(300).words, np.uint32)
    values[-1] = bad
    for one in launch, None:
        with pytest.raises(NotFinite):
            encode(one, codec, values, payload, residual=values.copy())


@each_codec
def test_any_payload_is_refused_or_decoded_alike(
    launch: KernelRunner, codec: Codec, rng: np.random.Generator
) -> None:
    base = rng.standard_normal(70, np.float32)
    refused = 0
    valid = np.empty(codec.layout(70).words, np.uint32)
    encode(None, codec, base, valid)
    for half in (1, 69, 70, 0x0D7F, 0x0D80, 0x7BFF, 0x7C00, 0x7F7F, 0x7F80, 0x8000, 0xFFFF):
        for at in 0, 1, -2, -1:
            payload = valid.copy()
            outs = np.full((3, 70), 7, np.float32)
            payload.view(np.uint16)[at] = half
            try:
                decode(launch, codec, payload, outs[0], base=base)
            except MalformedPayload, NotFinite:
                refused += 1
                assert (outs == 7).all()
                continue
            decode(None, codec, payload, outs[1], base=base)
            decode(launch, codec, payload, outs[2])
            assert outs[0].tobytes() == outs[1].tobytes()
            assert np.isfinite(outs[2]).all()
    assert refused


def test_shapes_are_checked() -> None:
    codec = Codec("bf16")
    values = np.ones(16, np.float32)
    payload = np.empty(8, np.uint32)
    for arguments, options in (
        ((values, payload[:7]), {}),
        ((values[:0], payload), {}),
        ((values.astype(np.float64), payload), {}),
        ((values, payload), {"base": values[:15]}),
        ((values, payload), {"base": values, "residual": values}),
    ):
        with pytest.raises(KernelError, match="encode: expected"):
            encode(None, codec, *arguments, **options)


@pytest.mark.heavy
@pytest.mark.parametrize("faulty", [False, True])
def test_runner_uses_the_device_for_large_arrays_unless_it_is_faulty(
    opencl: OpenCLEngine,
    faulty: bool,
    rng: np.random.Generator,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    run = HostOperations.__call__
    sizes = []
    large = runners.MIN_KERNEL_SIZE

    def spy(self: HostOperations, *arguments: Any, **options: Any) -> None:
        run(self, *arguments, **options)
        _, _, outputs, scalars = arguments
        sizes.append(scalars[0])
        if faulty and len(outputs) == 1:
            outputs[0].view(np.uint32)[0] ^= 1

    monkeypatch.setattr(HostOperations, "__call__", spy)
    runner = CodecRunner(opencl.info)
    for name in get_args(CodecName):
        for size in large - 1, large:
            codec = Codec(name, 0.1)
            values = rng.random(size, np.float32)
            outs = []
            for one in runner, REFERENCE:
                payload = np.empty(codec.layout(size).words, np.uint32)
                outs.append(np.empty_like(values))
                one.encode(codec, values, payload)
                one.decode(codec, payload, outs[-1])
            assert outs[0].tobytes() == outs[1].tobytes()
    assert (sizes.count(large - 1), sizes.count(large)) == (0, 0 if faulty else 10)
    assert ("differ from the reference" in caplog.text) == faulty
