"""The receiver: frame parsing, body sinks, stalls and errors."""

from collections.abc import Iterable

import pytest

from paramserver.errors import BadFrame, ProtocolError, TooLarge
from paramserver.rpc.wire.frames import HANDSHAKE_LIMITS, Flags, Header, Limits, compute_checksum
from paramserver.rpc.wire.receiver import BodySink, Discard, Frame, Receiver

LIMITS = Limits(meta=200_000, body=1 << 20)


class Owned:
    """A sink that counts how often it was released."""

    def __init__(self, *lengths: int) -> None:
        self.whole = [bytearray(length) for length in lengths]
        self.views = [memoryview(one) for one in self.whole]
        self.released = 0

    def release(self) -> None:
        self.released += 1

    def content(self) -> bytes:
        return b"".join(self.whole)


class Chooser:
    """Gives an `Owned` sink for every body while there is ``room``."""

    def __init__(self, room: bool = True) -> None:
        self.room = room
        self.sinks: list[Owned] = []

    def __call__(self, header: Header) -> BodySink | None:
        if not self.room:
            return None
        self.sinks.append(Owned(header.body))
        return self.sinks[-1]


def frame(
    request: int = 1,
    meta: bytes = b"meta",
    body: bytes = b"",
    flags: Flags = Flags.NONE,
    checksum: int | None = None,
) -> bytes:
    value = checksum
    if value is None:
        value = compute_checksum(meta, [memoryview(body)] if flags & Flags.CHECKED_BODY else ())
    return Header(9, flags, request, 0, len(meta), len(body), value).serialize() + meta + body


def opened(choose: Chooser, limits: Limits = LIMITS) -> Receiver:
    receiver = Receiver(HANDSHAKE_LIMITS, choose)
    receiver.open(limits)
    return receiver


def frames_of(receiver: Receiver) -> list[Frame]:
    found = []
    while (one := receiver.next_frame()) is not None:
        found.append(one)
    return found


def feed(receiver: Receiver, data: bytes, step: int | None = None) -> list[Frame]:
    """Write ``data`` as a transport does, ``step`` bytes at most each time."""
    found: list[Frame] = []
    left = memoryview(data)
    while len(left):
        buffer = receiver.get_buffer()
        assert len(buffer), "asyncio treats an empty buffer as an error"
        count = min(len(buffer), len(left), step or len(left))
        buffer[:count] = left[:count]
        receiver.buffer_updated(count)
        left = left[count:]
        found += frames_of(receiver)
    return found


def bodies(frames: Iterable[Frame]) -> list[bytes]:
    return [b"" if one.sink is None else b"".join(one.sink.views) for one in frames]


@pytest.mark.parametrize("step", [1, 7, 39, 40, 41, 4096, None])
def test_frames_arrive_in_order_for_any_read_size(step: int | None) -> None:
    data = frame(1, b"") + frame(2, b"m" * 500, b"b" * 300) + frame(3, b"x", b"c") + frame(4)
    found = feed(opened(Chooser()), data, step)
    assert [one.header.request for one in found] == [1, 2, 3, 4]
    assert [one.meta for one in found] == [b"", b"m" * 500, b"x", b"meta"]
    assert bodies(found) == [b"", b"b" * 300, b"c", b""]


def test_a_large_body_is_written_to_its_sink_by_the_transport() -> None:
    choose = Chooser()
    receiver = opened(choose)
    assert feed(receiver, frame(body=b"\1" * 500_000)[:100]) == []
    buffer = receiver.get_buffer()
    assert buffer.obj is choose.sinks[0].whole[0]
    assert len(buffer) == 500_000 - (100 - 44)


def test_body_may_span_several_views_including_empty_ones() -> None:
    sink = Owned(0, 3, 0, 5, 70_000, 0)
    receiver = Receiver(LIMITS, lambda _: sink)
    data = bytes(range(256)) * 274
    found = feed(receiver, frame(body=data[:70_008]), 1000)
    assert len(found) == 1
    assert sink.content() == data[:70_008]


def test_scratch_buffer_grows_for_large_metadata_and_shrinks() -> None:
    receiver = opened(Chooser())
    found = feed(receiver, frame(meta=b"m" * 150_000, body=b"b") + frame(2), 10_000)
    assert [len(one.meta) for one in found] == [150_000, 4]
    assert len(receiver.get_buffer()) <= 64 * 1024


def test_receiver_is_small_before_handshake() -> None:
    receiver = Receiver(HANDSHAKE_LIMITS, Chooser())
    assert len(receiver.get_buffer()) <= 4096
    with pytest.raises(TooLarge):
        feed(receiver, frame(meta=b"m" * 4097))


@pytest.mark.parametrize(
    ("announced", "limits"),
    [
        (Header(9, 0, 1, 0, 200_001, 0, 0), LIMITS),
        (Header(9, 0, 1, 0, 0, (1 << 20) + 1, 0), LIMITS),
        (Header(9, 0, 1, 0, 0, 1, 0), HANDSHAKE_LIMITS),
        (Header(9, 0, 1, 0, 2**32 - 1, 2**64 - 1, 0), LIMITS),
    ],
)
def test_oversized_frame_gets_no_sink(announced: Header, limits: Limits) -> None:
    choose = Chooser()
    receiver = Receiver(limits, choose)
    with pytest.raises(TooLarge):
        feed(receiver, announced.serialize())
    assert choose.sinks == []


def test_limits_rise_between_two_frames_of_one_read() -> None:
    receiver = Receiver(HANDSHAKE_LIMITS, Chooser())
    data = frame(1) + frame(2, body=b"body")
    receiver.get_buffer()[: len(data)] = data
    receiver.buffer_updated(len(data))
    first = receiver.next_frame()
    assert first is not None
    receiver.open(LIMITS)
    assert bodies(frames_of(receiver)) == [b"body"]


# Checksums


def test_a_corrupt_body_is_rejected_and_its_sink_released() -> None:
    choose = Chooser()
    receiver = opened(choose)
    good = feed(receiver, frame(1, body=b"body", flags=Flags.CHECKED_BODY))
    assert bodies(good) == [b"body"]
    with pytest.raises(BadFrame, match="corrupted in transit"):
        feed(receiver, frame(2, body=b"body", flags=Flags.CHECKED_BODY, checksum=5))
    receiver.close()
    assert [sink.released for sink in choose.sinks] == [0, 1]


def test_frames_before_a_bad_one_are_served() -> None:
    receiver = opened(Chooser())
    data = frame(1) + frame(2) + b"garbage" * 10
    receiver.get_buffer()[: len(data)] = data
    receiver.buffer_updated(len(data))
    assert receiver.next_frame() is not None
    assert receiver.next_frame() is not None
    with pytest.raises(ProtocolError):
        receiver.next_frame()


# Stalls


def test_body_without_sink_stalls_following_frames() -> None:
    choose = Chooser(room=False)
    receiver = opened(choose)
    assert feed(receiver, frame(1)) != []
    assert feed(receiver, frame(2, body=b"body") + frame(3)) == []
    assert receiver.stalled
    assert frames_of(receiver) == []
    choose.room = True
    found = frames_of(receiver)
    assert not receiver.stalled
    assert [one.header.request for one in found] == [2, 3]
    assert choose.sinks[0].content() == b"body"


def test_stalled_body_resumes() -> None:
    choose = Chooser(room=False)
    receiver = opened(choose)
    data = frame(2, body=b"0123456789")
    assert feed(receiver, data[:-6]) == []
    choose.room = True
    assert frames_of(receiver) == []
    assert receiver.arriving is not None
    assert receiver.body_left == 6
    assert [one.sink for one in feed(receiver, data[-6:])] == choose.sinks
    assert choose.sinks[0].content() == b"0123456789"
    assert receiver.arriving is None


def test_close_while_stalled_yields_no_frames() -> None:
    receiver = opened(Chooser(room=False))
    feed(receiver, frame(2, body=b"body"))
    receiver.close()
    assert frames_of(receiver) == []
    assert not receiver.incomplete


# Forgetting


REPLY = Flags.REPLY


@pytest.mark.parametrize("cut", [0, 30, 44, 45, 50, 1043, 1044])
def test_forgotten_views_are_not_written_any_more(cut: int) -> None:
    choose = Chooser()
    receiver = opened(choose)
    data = frame(1, body=b"\1" * 1000, flags=REPLY) + frame(2, b"next", b"\2", REPLY)
    found = feed(receiver, data[:cut])
    before = [sink.content() for sink in choose.sinks]
    receiver.forget(1)
    found += feed(receiver, data[cut:])
    assert [one.header.request for one in found] == [1, 2]
    if before and cut < 1044:
        assert choose.sinks[0].content() == before[0]
        assert choose.sinks[0].released == 1


def test_only_the_reply_of_that_number_is_forgotten() -> None:
    for flags, number in ((Flags.NONE, 1), (REPLY, 2)):
        choose = Chooser()
        receiver = opened(choose)
        data = frame(1, body=b"\1" * 1000, flags=flags)
        feed(receiver, data[:500])
        receiver.forget(number)
        assert bodies(feed(receiver, data[500:])) == [b"\1" * 1000]
        assert choose.sinks[0].released == 0


def test_a_forgotten_body_has_no_checksum() -> None:
    receiver = opened(Chooser())
    data = frame(1, body=b"\1" * 1000, flags=REPLY | Flags.CHECKED_BODY)
    feed(receiver, data[:500])
    receiver.forget(1)
    assert len(feed(receiver, data[500:])) == 1


# Closing


def test_a_half_filled_sink_is_released_at_the_end() -> None:
    choose = Chooser()
    receiver = opened(choose)
    feed(receiver, frame(1, body=b"\1" * 1000)[:500])
    assert receiver.incomplete
    buffer = receiver.get_buffer()
    receiver.close()
    receiver.close()
    assert choose.sinks[0].released == 1
    buffer[:10] = b"\7" * 10
    receiver.buffer_updated(10)
    assert frames_of(receiver) == []


def test_discarding_uses_constant_memory() -> None:
    sink = Discard(10_000_000)
    assert sum(map(len, sink.views)) == 10_000_000
    assert len({id(view.obj) for view in sink.views}) == 1
    assert len(sink.views[0].obj) <= 64 * 1024
    assert list(Discard(0).views) == []
