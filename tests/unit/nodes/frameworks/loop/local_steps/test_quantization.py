"""The devices' quantization reads and writes the payloads of the shards' codecs."""

import numpy as np
import pytest

from nodes.frameworks.loop.local_steps.quantization import dequantize, quantize
from paramserver.base.spans import Span
from paramserver.shard import compress, decompress, join_payloads, payload_parts
from paramserver_kernels.codec import QUANTIZERS, Codec, CodecName

SIZE = 2048


@pytest.mark.parametrize("codec", QUANTIZERS)
def test_payloads_decode_to_the_same_bits_as_on_a_shard(
    codec: CodecName, rng: np.random.Generator
) -> None:
    values = (rng.standard_normal(SIZE) * np.logspace(-42, 8, SIZE)).astype(np.float32)
    halves = [quantize(np, codec, half) for half in np.split(values, 2)]
    payload = join_payloads(halves)
    assert payload.size == compress(Codec(codec), values).size
    on_shard = np.empty_like(values)
    decompress(codec, payload.data, on_shard)
    spans = Span(0, 512), Span(512, SIZE)
    own = [dequantize(np, codec, *payload_parts(codec, payload, span)) for span in spans]
    np.testing.assert_array_equal(np.concatenate(own), on_shard)
    bits, block = QUANTIZERS[codec]
    errors = np.abs(on_shard - values).reshape(-1, block).max(1)
    peaks = np.abs(values).reshape(-1, block).max(1)
    assert (errors <= np.maximum(1.01 * peaks / 2 ** (bits - 1), 1e-27)).all()
