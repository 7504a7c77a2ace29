"""Classes and splits from the layout of a directory."""

from pathlib import Path

import pytest

from nodes.builtin.data.images.folders import find_classes, list_media
from nodes.errors import DataError
from tests.harness.images import touch


def layout(directory: Path) -> dict[str, str]:
    return {split: " ".join(files.labels) for split, files in find_classes(directory).items()}


def test_each_subdirectory_is_a_class(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    names = ("dog/2.JPG", "dog/10.jpg", "cat/old/1.png", "cat/.hidden.png", "cat/a.heic")
    touch(tmp_path, *names, "stray.png", ".cache/x/1.png", "__MACOSX/cat/1.png")
    train = find_classes(tmp_path)["train"]
    assert train.files == [f"{tmp_path}/{n}" for n in ("cat/old/1.png", "dog/10.jpg", "dog/2.JPG")]
    assert train.labels == ["cat", "dog", "dog"]
    assert "skipped 2 files" in (stderr := capsys.readouterr().err)
    assert "cat/a.heic, stray.png" in stderr
    assert len(list_media(tmp_path)) == 4
    assert list_media(tmp_path / "stray.png") == [str(tmp_path / "stray.png")]
    assert list_media(tmp_path / "cat" / "a.heic") == []


@pytest.mark.parametrize(
    ("train", "validation", "test"),
    [
        ("train/{}", "val/{}", "Test/{}"),
        ("Training/{}", "Validation/{}", "Testing/{}"),
        ("training_set/{}", "dev-set/{}", "TEST SET/{}"),
        ("trainImages/{}", "valid2017/{}", "testset/{}"),
        ("seg_train/seg_train/{}", "seg_eval/seg_eval/{}", "seg_test/seg_test/{}"),
        ("archive/v2/train/{}", "archive/v2/val/{}", "archive/v2/test/{}"),
        ("train/images/{}", "val/images/{}", "test/images/{}"),
        ("{}/train", "{}/val", "{}/test"),
    ],
)
def test_usual_spellings_of_splits(tmp_path: Path, train: str, validation: str, test: str) -> None:
    for count, pattern in enumerate((test, validation, train), 1):
        touch(tmp_path, *(f"{pattern.format(c)}/{n}.png" for c in "ab" for n in range(count)))
    assert layout(tmp_path) == {"train": "a a a b b b", "validation": "a a b b", "test": "a b"}


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("bus/1.png train/1.png", {"train": "bus train"}),
        ("bus/x/1.png train/x/1.png", {"train": "bus train"}),
        ("bus/1.png test_tube/1.png train/1.png", {"train": "bus test_tube train"}),
        ("contest/1.png strain/1.png", {"train": "contest strain"}),
        ("wrapper/a/1.png wrapper/b/1.png", {"train": "a b"}),
        ("train/a/1.png train/b/1.png test/1.png", {"train": "a b"}),
        ("train/a/1.png train/b/1.png unlabeled/1.png", {"train": "a b"}),
        ("train/a/1.png test/a/1.png extra/a/1.png", {"train": "a", "test": "a"}),
        ("a/1.mp4 b/1.mp4 b/cover.png", {"train": "a b"}),
    ],
)
def test_ambiguous_layouts(tmp_path: Path, names: str, expected: dict[str, str]) -> None:
    touch(tmp_path, *names.split())
    assert layout(tmp_path) == expected


def test_splits_are_never_classes(tmp_path: Path) -> None:
    touch(tmp_path, "train/cat.1.png", "test/1.png")
    with pytest.raises(DataError, match="no class subdirectories with images"):
        find_classes(tmp_path)


def test_links_are_followed_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    touch(tmp_path, "photos/bar/1.png", "photos/pole/1.png", "store/ring/1.png", "other/1.png")
    links = {"ring": "../store/ring", "bar/up": "../..", "bar/loop": "..", "pole/b": "../bar"}
    for name, target in {**links, "gone": "nowhere", "self": "self"}.items():
        (tmp_path / "photos" / name).symlink_to(target)
    assert layout(tmp_path / "photos") == {"train": "bar pole ring"}
    assert "included: bar/loop, bar/up, gone, pole/b, self" in capsys.readouterr().err
