"""Videos, decoded with PyAV."""

from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.images.decoding import UnreadableError
from nodes.builtin.data.images.video import decode_video
from nodes.builtin.data.pipeline.config import Step
from nodes.errors import DataError

pytestmark = pytest.mark.integration


def write_video(path: Path, levels: list[int], codec: str = "mpeg4", rotation: int = 0) -> None:
    """Write a 32x48 video with one gray level per frame, and a black top half if it is rotated."""
    av = pytest.importorskip("av", reason="PyAV is not installed")
    path.parent.mkdir(parents=True, exist_ok=True)
    with av.open(str(path), "w") as container:
        stream = container.add_stream(codec, rate=10, height=32, width=48, pix_fmt="yuv420p")
        if rotation:
            stream.set_display_rotation(rotation)
        for level in levels:
            pixels = np.full((32, 48, 3), level, np.uint8)
            pixels[: 16 * bool(rotation)] = 0
            container.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, format="rgb24")))
        container.mux(stream.encode())


@pytest.mark.parametrize(
    ("name", "codec"), [("a.mp4", "h264"), ("a.mkv", "h264"), ("a.avi", "mpeg4"), ("a.webm", "vp8")]
)
def test_frames_are_evenly_spaced(tmp_path: Path, name: str, codec: str) -> None:
    write_video(path := tmp_path / name, list(range(0, 240, 20)), codec)
    for source in (str(path), path.read_bytes()):
        levels = [frame.mean() for frame in decode_video(source, 4)]
        np.testing.assert_allclose(levels, [20, 80, 140, 200], atol=6)
    assert len(list(decode_video(str(path), 30))) == 30


def test_rotated_videos_are_turned_upright(tmp_path: Path) -> None:
    write_video(tmp_path / "a.mp4", [200, 200], rotation=90)  # counterclockwise
    (frame,) = decode_video(str(tmp_path / "a.mp4"), 1)
    assert frame.shape == (48, 32, 3)
    assert frame[:, :12].max() < 20 < 180 < frame[:, 20:].min()


def test_a_playlist_cannot_open_other_files(tmp_path: Path) -> None:
    write_video(tmp_path / "secret.avi", [9, 9])
    (tmp_path / "a.mp4").write_text("ffconcat version 1.0\nfile secret.avi\n")
    with pytest.raises(UnreadableError):
        list(decode_video(str(tmp_path / "a.mp4"), 1))


def test_directory_of_videos(tmp_path: Path) -> None:
    write_video(tmp_path / "brighter/1.mp4", [50, 50, 200, 200])
    write_video(tmp_path / "darker/1.mp4", [200, 200, 200, 50, 50, 50])
    assert load_dataset(DataConfig(path=tmp_path, source="images")).shape == (24, 32, 48)
    steps = (Step("decode_video", frames=2, channels=1), Step("resize", size=4))
    config = DataConfig(path=tmp_path, source="images", pipeline=steps)
    data = load_dataset(config)
    assert (data.shape, data.class_names) == ((2, 4, 4), ("brighter", "darker"))
    np.testing.assert_allclose(data.train.features()[:, ::16], [[50, 200], [200, 50]], atol=6)
    (tmp_path / "darker/2.mp4").write_bytes((tmp_path / "darker/1.mp4").read_bytes()[:100])
    with pytest.raises(DataError, match=r"1 of 3 files cannot be used \(darker/2.mp4: "):
        load_dataset(config)
