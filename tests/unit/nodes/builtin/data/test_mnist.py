import errno
import gzip
import hashlib
import http.server
import os
import socket
import struct
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.arrays import mnist as mnist_module
from nodes.builtin.data.readers.idx import read_idx
from nodes.errors import DataError


def idx(array: np.ndarray) -> bytes:
    header = struct.pack(f">HBB{array.ndim}I", 0, 8, array.ndim, *array.shape)
    return header + array.astype(np.uint8).tobytes()


def small() -> dict[str, bytes]:
    rng = np.random.default_rng(0)
    files = {}
    for part, rows in (("train", 20), ("t10k", 5)):
        files[f"{part}-images-idx3-ubyte"] = idx(rng.integers(0, 256, (rows, 4, 3)))
        files[f"{part}-labels-idx1-ubyte"] = idx(np.arange(rows) % 10)
    return files


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    served = tmp_path / "mnist"
    served.mkdir()
    for name, data in small().items():
        (served / name).write_bytes(data)
    return served


def test_reads_raw_and_gzipped_files(directory: Path) -> None:
    raw = load_dataset(DataConfig(source="mnist", path=directory))
    assert (len(raw.train.features()), len(raw.test.features()), raw.shape, raw.outputs) == (
        20,
        5,
        (4, 3),
        10,
    )
    for path in directory.iterdir():
        Path(f"{path}.gz").write_bytes(gzip.compress(path.read_bytes()))
        path.unlink()
    zipped = load_dataset(DataConfig(source="mnist", root=directory.parent))
    assert zipped.fingerprint() == raw.fingerprint()


def test_validation_labels_are_found_by_file_name(directory: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.mkdir()
    images = other / "mine.images.idx3-ubyte"
    images.write_bytes(small()["train-images-idx3-ubyte"])
    config = DataConfig(source="mnist", path=directory, validation_path=other)
    with pytest.raises(DataError, match=r"label file not found: expected mine\.labels\.idx1-ubyte"):
        load_dataset(config)
    labels = gzip.compress(small()["train-labels-idx1-ubyte"])
    (other / "mine.labels.idx1-ubyte.gz").write_bytes(labels)
    for path in (other, images):
        data = load_dataset(config.model_copy(update={"validation_path": path}))
        np.testing.assert_array_equal(data.validation.features(), data.train.features())
        np.testing.assert_array_equal(data.validation.labels(), data.train.labels())
    # The MNIST directory has two image files, of which the test images are used.
    data = load_dataset(config.model_copy(update={"validation_path": directory}))
    np.testing.assert_array_equal(data.validation.features(), data.test.features())
    images.write_bytes(idx(np.zeros((20, 3, 3))))
    with pytest.raises(DataError, match="image size"):
        load_dataset(config)
    (other / "other.images.idx3-ubyte").write_bytes(b"")
    with pytest.raises(DataError, match="several IDX image files"):
        load_dataset(config)


def truncated(data: bytes) -> bytes:
    return data[:-7]


@pytest.mark.parametrize(
    ("name", "change", "message"),
    [
        ("train-images-idx3-ubyte", lambda _: b"", "truncated: 0 bytes, shorter than its header"),
        ("train-images-idx3-ubyte", truncated, "truncated: header declares 240 bytes"),
        ("train-images-idx3-ubyte", lambda data: data + b"x", "corrupt: longer than the 240 bytes"),
        ("train-images-idx3-ubyte", lambda data: b"PNG!" + data[4:], "not an IDX file"),
        ("train-images-idx3-ubyte", lambda data: b"\0\0\x0d\x03" + data[4:], "not an IDX file"),
        ("train-labels-idx1-ubyte", lambda _: idx(np.arange(19) % 10), "but the features have 20"),
        ("train-labels-idx1-ubyte", lambda _: idx(np.full(20, 10)), "row 0: label 10 is not"),
        ("t10k-images-idx3-ubyte", lambda _: idx(np.zeros((5, 3, 3))), "image size differs"),
        (
            "train-images-idx3-ubyte",
            lambda _: struct.pack(">HBB3I", 0, 8, 3, 60000, 28, 28) + b"x",
            "truncated: header declares 47040000 bytes, more than the file can hold",
        ),
        (
            "train-images-idx3-ubyte",
            lambda _: struct.pack(">HBB3I", 0, 8, 3, *[2**32 - 1] * 3),
            "more than the file can hold",
        ),
    ],
)
def test_corrupt_file_errors(directory: Path, name: str, change: object, message: str) -> None:
    path = directory / name
    assert callable(change)
    path.write_bytes(change(path.read_bytes()))
    with pytest.raises(DataError) as caught:
        load_dataset(DataConfig(source="mnist", path=directory))
    assert message in str(caught.value)
    assert len(str(caught.value).splitlines()) == 1


@pytest.mark.parametrize(
    ("cut", "message"),
    [
        (lambda data: data[:-10], "truncated"),
        (lambda data: data[: len(data) // 2], "truncated"),
        (lambda data: b"no" + data[2:], "corrupt"),
        (lambda data: data[:40] + b"\xff\xff\xff" + data[43:], "corrupt"),
        (lambda data: gzip.compress(gzip.decompress(data)[:100]), "truncated: 84 of 240 bytes"),
        (
            lambda _: gzip.compress(struct.pack(">HBB3I", 0, 8, 3, 100_000, 28, 28)),
            "truncated: header declares 78400000 bytes, more than the file can hold: if the file",
        ),
    ],
)
def test_corrupt_gzip_errors(directory: Path, cut: object, message: str) -> None:
    path = directory / "train-images-idx3-ubyte"
    archive = Path(f"{path}.gz")
    assert callable(cut)
    archive.write_bytes(cut(gzip.compress(path.read_bytes())))
    with pytest.raises(DataError) as caught:
        read_idx(archive, 3)
    assert str(caught.value).startswith(f"{archive}: {message}")


def test_missing_file_error(directory: Path) -> None:
    (directory / "t10k-labels-idx1-ubyte").unlink()
    with pytest.raises(DataError, match=r"t10k-labels-idx1-ubyte: no such file"):
        load_dataset(DataConfig(source="mnist", path=directory))


# Download: a loopback server with its own checksums replaces the real mirrors


@pytest.fixture
def mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    served = tmp_path / "mirror"
    served.mkdir()
    files = small()
    for name, data in files.items():
        (served / f"{name}.gz").write_bytes(gzip.compress(data))
    checksums = {name: hashlib.sha256(data).hexdigest() for name, data in files.items()}
    monkeypatch.setattr(mnist_module, "CHECKSUMS", checksums)

    class Handler(http.server.SimpleHTTPRequestHandler):
        def __init__(self, *args: object) -> None:
            super().__init__(*args, directory=str(served))  # type: ignore[arg-type]

        def log_message(self, *args: object) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_address[1]}/"
        server.shutdown()
        thread.join(5)


def test_download_is_cached(tmp_path: Path, mirror: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = tmp_path / "cache"
    monkeypatch.setattr(mnist_module, "cache_directory", lambda: cache)
    assert mnist_module.download(cache, (mirror,)) == cache
    assert sorted(path.name for path in cache.iterdir()) == sorted(small())
    assert mnist_module.download(cache, ()) == cache
    assert len(load_dataset(DataConfig(source="mnist")).train.features()) == 20


def test_complete_cache_need_not_be_writable(
    tmp_path: Path, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cached = tmp_path / "paramserver" / "mnist"
    cached.parent.mkdir()
    directory.rename(cached)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(mnist_module, "user_directory", lambda *_: tmp_path / "elsewhere")
    assert mnist_module.cache_directory() == cached
    next(cached.iterdir()).unlink()
    assert mnist_module.cache_directory() == tmp_path / "elsewhere"


def test_checksum_mismatch_is_rejected(
    tmp_path: Path, mirror: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrong = dict.fromkeys(small(), "0" * 64)
    monkeypatch.setattr(mnist_module, "CHECKSUMS", wrong)
    with pytest.raises(DataError, match="failed checksum verification") as caught:
        mnist_module.download(tmp_path / "cache", (mirror,))
    assert "data.path" in str(caught.value)
    assert not list((tmp_path / "cache").iterdir())


def test_failed_mirror_falls_back_to_the_next(tmp_path: Path, mirror: str) -> None:
    cache = mnist_module.download(tmp_path / "cache", (f"{mirror}none/", mirror))
    assert len(list(cache.iterdir())) == 4


def test_offline_error_suggests_both_fixes(tmp_path: Path) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        closed = f"http://127.0.0.1:{unused.getsockname()[1]}/"
        with pytest.raises(DataError) as caught:
            mnist_module.download(tmp_path / "cache", (closed, closed))
    message = str(caught.value)
    assert len(message.splitlines()) == 1
    assert "set data.path (or PARAMSERVER_DATA" in message
    assert "retry with network access" in message
    assert "unreachable" in message


def test_unresponsive_mirror_times_out(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"http://127.0.0.1:{silent.getsockname()[1]}/"
        with pytest.raises(DataError, match=r"no data received for 0\.3 s|timed out"):
            mnist_module.download(tmp_path / "cache", (address,), idle_timeout=0.3)


def test_hanging_dns_lookup_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hung = threading.Event()

    def getaddrinfo(*_: object, **__: object) -> list[object]:
        hung.wait(60)
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    try:
        with pytest.raises(DataError, match=r"mirror\.invalid: no data"):
            mnist_module.download(tmp_path / "cache", ("http://mirror.invalid/",), idle_timeout=0.3)
    finally:
        hung.set()


def test_unknown_host_is_unreachable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def getaddrinfo(*_: object, **__: object) -> list[object]:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with pytest.raises(DataError, match=r"mirror\.invalid: unreachable"):
        mnist_module.download(tmp_path / "cache", ("http://mirror.invalid/",))


def test_interrupted_download_leaves_no_partial_file(tmp_path: Path, mirror: str) -> None:
    cache = tmp_path / "cache"

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", "1000")
            self.end_headers()
            self.wfile.write(bytes(100))

        def log_message(self, *args: object) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        broken = f"http://127.0.0.1:{server.server_address[1]}/"
        with pytest.raises(DataError, match="connection closed during the download"):
            mnist_module.download(cache, (broken,))
        assert not list(cache.iterdir())
        mnist_module.download(cache, (broken, mirror))
        server.shutdown()
        thread.join(5)
    assert sorted(path.name for path in cache.iterdir()) == sorted(small())


def test_full_disk_is_reported_as_a_write_error(
    tmp_path: Path, mirror: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_full(path: Path, mode: str) -> object:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(Path, "open", open_full)
    with pytest.raises(DataError, match=r"cache: .* No space left"):
        mnist_module.download(tmp_path / "cache", (mirror,))


def test_unwritable_cache_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DataError, match="cannot be written"):
        mnist_module.download(tmp_path / "file" / "cache", ("http://127.0.0.1:1/",))


def test_real_mnist_has_the_published_checksums(data_dir: Path) -> None:
    data = load_dataset(DataConfig(source="mnist", path=data_dir / "mnist"))
    assert (len(data.train.features()), len(data.test.features())) == (60_000, 10_000)
    assert data.shape == (28, 28)
    labels = idx(data.test.labels())
    checksum = mnist_module.CHECKSUMS["t10k-labels-idx1-ubyte"]
    assert hashlib.sha256(labels).hexdigest() == checksum
    images = idx(data.test.features().reshape(-1, 28, 28))
    checksum = mnist_module.CHECKSUMS["t10k-images-idx3-ubyte"]
    assert hashlib.sha256(images).hexdigest() == checksum
    original, classes = (  # the blocks are shuffled
        read_idx(next((data_dir / "mnist").glob(f"train-{name}*")), dimensions)
        for name, dimensions in (("images", 3), ("labels", 1))
    )
    checksum = mnist_module.CHECKSUMS["train-images-idx3-ubyte"]
    assert hashlib.sha256(idx(original)).hexdigest() == checksum
    stored = sorted(zip(map(bytes, data.train.features()), data.train.labels(), strict=True))
    assert stored == sorted(zip(map(bytes, original), classes, strict=True))
