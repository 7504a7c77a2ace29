"""The payloads of a script's compressed chunks."""

import numpy as np
import pytest

from paramserver.base import Floats
from paramserver.errors import BadMessage
from paramserver.shard.reducer.payloads import compress, compress_total, decompress, payload_size
from paramserver_kernels.codec import Codec, CodecName

CODECS = pytest.mark.parametrize("name", ["bf16", "int8", "int4", "int2", "top_k"])


def decoded(name: CodecName, payload: np.ndarray, size: int) -> Floats:
    decompress(name, payload.data, out := np.empty(size, np.float32))
    return out


@CODECS
@pytest.mark.parametrize("size", [1, 8, 9, 65, 9001])
def test_the_residual_is_what_was_not_sent(
    name: CodecName, size: int, rng: np.random.Generator
) -> None:
    codec = Codec(name, 0.1)
    residual = np.zeros(size, np.float32)
    gradients = rng.standard_normal((5, size), np.float32)
    payloads = [compress(codec, gradient, residual) for gradient in gradients]
    assert {len(payload) for payload in payloads} == {payload_size(codec, size)}
    sent = sum(decoded(name, payload, size) for payload in payloads)
    np.testing.assert_allclose(sent + residual, gradients.sum(0), atol=1e-5)


@CODECS
@pytest.mark.parametrize("value", [np.inf, np.nan, 3e38])
def test_an_overflow_arrives_exactly_and_spares_the_residual(name: CodecName, value: float) -> None:
    values, residual = np.ones((2, 500), np.float32)
    values[7] = value
    arrived = decoded(name, compress(Codec(name, 0.1), values, residual), 500)
    np.testing.assert_array_equal(decoded(name, compress_total(name, arrived), 500), values)
    assert (residual == 1).all()


@pytest.mark.parametrize("workers", [0, 1, 3, 200])
def test_a_top_k_total_keeps_what_any_worker_has_sent(
    workers: int, rng: np.random.Generator
) -> None:
    total = np.zeros(9001, np.float32)
    for gradient in rng.standard_normal((workers, total.size), np.float32):
        total += decoded("top_k", compress(Codec("top_k", 0.05), gradient), total.size)
    payload = compress_total("top_k", total)
    np.testing.assert_allclose(decoded("top_k", payload, total.size), total, rtol=2**-7)
    assert len(payload) <= total.nbytes * min(0.051 * workers + 0.001, 1)


@CODECS
@pytest.mark.parametrize("length", [3, 40, 1000, 4000])
def test_a_malformed_payload_is_refused(name: CodecName, length: int) -> None:
    with pytest.raises(BadMessage, match="compressed chunk"):
        decoded(name, np.full(length, 255, np.uint8), 500)
