"""Loads a directory of images or videos, either to train on it or to pass it to a trained model."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.blocks.manifest import SplitName
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import PIXEL_SCALE, Dataset
from nodes.builtin.data.encoded import Encoded
from nodes.builtin.data.images.file_types import is_video
from nodes.builtin.data.images.fitting import fit_steps
from nodes.builtin.data.images.folders import LabeledFiles, find_classes, list_media
from nodes.builtin.data.images.format import ImageFormat, ResizeImage
from nodes.builtin.data.images.unusable import report_unusable
from nodes.builtin.data.interface import InputOptions, ModelInputs, Preparation, Source
from nodes.builtin.data.label_encoding import LabelEncoder, fit_label_encoder, label_key
from nodes.builtin.data.pipeline.config import DECODING_STEPS, Step
from nodes.builtin.data.preparation.splitting import SPLIT_CODES, TRAIN, Splitter
from nodes.builtin.data.preparation.writer import BlockWriter
from nodes.builtin.data.pretrained import SCALING_KEYS, Pretrained
from nodes.builtin.data.schema import Schema
from nodes.errors import DataError
from nodes.run import ProgressMeter
from paramserver.base import echo, pluralize

Batch = tuple[npt.NDArray[np.intp], npt.NDArray[Any]]
"""The indices [rows] of some files, and their pixels [rows, features]."""


class ImageSource(Source):
    """The data source for a directory of images or videos, or for a single such file."""

    def prepare(self, config: DataConfig, preparation: Preparation) -> Dataset:
        """Decode and split the image or video files for training, and write them to the data cache."""
        return load_images(config, preparation.base)

    @contextlib.contextmanager
    def read(self, schema: Schema, options: InputOptions) -> Iterator[ModelInputs]:
        """Decode the files as a model's inputs.

        An evaluation reads the directory's test split, or the nearest substitute. A prediction reads
        all files.
        """
        path = self.data
        image = model_format(self.data, schema)
        video = image.frames is not None
        y = None
        skip = None
        if not options.labeled:
            files = _list_inputs(path, video=video)
        elif schema.label_encoder is None or not path.is_dir():
            raise DataError(f"{path}: has no labels: pass a directory of images by class")
        else:
            split = find_split(path, "test", video=video)
            skip = options.config.on_error == "skip"
            files = split.files
            y = encode_labels(split, schema.label_encoder)
        scale = schema.transform.scale  # arrays of pixels can have a maximum other than 255
        factor = 1 if scale in (1, PIXEL_SCALE) else PIXEL_SCALE / scale
        chunks = (
            (Encoded(schema.transform.apply(x * factor)), None if y is None else y[rows])
            for rows, x in _read(path, files, image, skip=skip)
        )
        yield ModelInputs(len(files), chunks, files)


def load_images(config: DataConfig, base: Pretrained | None = None) -> Dataset:
    """Prepare the directory `data.path`, which has one subdirectory per class.

    Pixels are stored as bytes and normalized per minibatch, unless they have more than 8 bits.

    Raises:
        DataError: The layout is invalid, there are fewer than two classes, or files are unusable
            and `data.on_error` is "error".
        NotReady: Pillow or PyAV is not installed, or the cache cannot be written.
    """
    assert config.path is not None
    splits = _find_splits(config)
    train = splits["train"]
    classes = set(map(label_key, train.labels))
    location = str(config.path)
    encoder = base.classes(config, classes, location) if base else None
    if encoder is None and len(classes) < 2:
        raise DataError(
            f"{config.path}: found only one class, {train.labels[0]!r}: put each class in its own "
            "subdirectory"
        )
    encoder = encoder or fit_label_encoder(classes, location, config.classes)
    labels = [encode_labels(split, encoder) for split in splits.values()]
    name = config.path.name
    counts = np.bincount(labels[0])
    splitter = Splitter(
        name, config, counts, test="test" not in splits, validation="validation" not in splits
    )
    codes = [np.full(len(s.files), SPLIT_CODES[key], np.uint8) for key, s in splits.items()]
    codes[0] = splitter.assign(labels[0])
    image = _inherited_format(config, base) if base else None
    image = image or _fit(config, [train.files[row] for row in np.flatnonzero(codes[0] == TRAIN)])
    transform = image.transform
    outputs = len(encoder.names)
    schema = Schema(
        "classification",
        image.shape,
        outputs,
        encoder.names,
        transform,
        image=image,
        inherited=base is not None,
    )
    files = [file for split in splits.values() for file in split.files]
    y = np.concatenate(labels)
    split_of = np.concatenate(codes)
    with BlockWriter(name, config, schema) as writer:
        for rows, x in _read(config.path, files, image, skip=config.on_error == "skip"):
            stored = transform.apply(x) if image.deep or config.reconstruct else x
            writer.add(split_of[rows], Encoded(stored), y[rows])
        return writer.finish()


def _find_splits(config: DataConfig) -> dict[SplitName, LabeledFiles]:
    """Return the files of each split that the data has, the training split first."""
    assert config.path is not None
    decoders = [step.type for step in config.pipeline if step.type in DECODING_STEPS]
    splits = find_classes(config.path, video=decoders[0] == "decode_video" if decoders else None)
    if "train" not in splits:
        raise DataError(f"{config.path}: has no training split with class subdirectories")
    video = is_video(splits["train"].files[0])
    paths: dict[SplitName, Path | None] = {
        "test": config.test_path,
        "validation": config.validation_path,
    }
    for split, path in paths.items():
        if path is not None:
            splits[split] = find_split(path, split, video=video)
    return {split: splits[split] for split in SPLIT_CODES if split in splits}


def find_split(directory: Path, split: SplitName, *, video: bool) -> LabeledFiles:
    """Return the files of a directory's ``split``.

    If the directory lacks that split, its validation, test or training split is used, in this order.
    """
    splits = find_classes(directory, video=video)
    order: tuple[SplitName, ...] = (split, "validation", "test", "train")
    chosen = next(name for name in order if name in splits)
    if len(splits) > 1:
        echo(f"{directory}: using its {chosen} split")
    return splits[chosen]


def _inherited_format(config: DataConfig, base: Pretrained) -> ImageFormat | None:
    """Return the image format of the pretrained model ``base``, for use with the new data.

    The result is None if the model has no image format, or if the user has changed its settings.
    """
    assert config.path is not None
    schema = base.schema
    if base.changed(config, "pipeline", "image_size", *SCALING_KEYS):
        return None
    if schema.image is None and schema.transform.scale == PIXEL_SCALE:  # arrays of pixels
        with contextlib.suppress(DataError):
            return model_format(config.path, schema)
    return schema.image


def _fit(config: DataConfig, files: Sequence[str]) -> ImageFormat:
    """Choose how to decode, resize and normalize the training ``files``, and print these choices."""
    steps = list(config.pipeline)
    if config.image_size is not None:
        position = int(bool(steps) and steps[0].type in DECODING_STEPS)
        steps.insert(position, Step("resize", size=config.image_size))
    # An autoencoder's loss may need its targets between 0 and 1.
    normalize = config.standardize is True and not config.rescale_pixels and not config.reconstruct
    image = fit_steps(steps, files, video=is_video(files[0]), normalize=normalize)
    is_default = not any(step.size for step in steps)
    hint = "; --set data.image_size=[HEIGHT,WIDTH] changes the size" if is_default else ""
    echo(f"{config.path}: {image.describe()}{hint}")
    return image


def encode_labels(split: LabeledFiles, encoder: LabelEncoder) -> npt.NDArray[np.int32]:
    """Return the class index of each file.

    Raises:
        DataError: A directory name is not a known class.
    """
    indices = {name: encoder.find(label_key(name)) for name in dict.fromkeys(split.labels)}
    for name, index in indices.items():
        if index is None:
            raise DataError(
                f"{split.files[split.labels.index(name)]}: directory name {name!r} is not one of "
                f"the {len(encoder.names)} classes ({encoder.listed})"
            )
    return np.array([indices[name] for name in split.labels], np.int32)


def model_format(path: Path, schema: Schema) -> ImageFormat:
    """Return the `ImageFormat` that converts image files to the inputs of a trained model.

    For a model that was trained on arrays of pixels, the format is derived from its input shape.

    Raises:
        DataError: The model was not trained on images.
    """
    if schema.image is not None:
        return schema.image
    channels = schema.shape[0] if len(schema.shape) == 3 else 1
    if len(schema.shape) not in (2, 3) or channels not in (1, 3) or schema.transform.scale == 1:
        raise DataError(
            f"{path}: the model was not trained on images: pass data in its training format"
        )
    height, width = schema.shape[-2:]
    return ImageFormat(
        channels=3 if channels == 3 else 1, edits=(ResizeImage(size=(height, width)),)
    )


def _list_inputs(path: Path, *, video: bool) -> list[str]:
    """Return the images or the videos under ``path``; raise `DataError` if there are none."""
    media = list_media(path)
    noun = "videos" if video else "images"
    files = [file for file in media if is_video(file) == video]
    if not files:
        raise DataError(f"{path}: the model was trained on {noun}, but there are none")
    if len(files) < len(media):
        echo(f"{path}: skipped {pluralize(len(media) - len(files), 'file')} other than {noun}")
    return files


def _read(
    path: Path, files: Sequence[str], image: ImageFormat, *, skip: bool | None
) -> Iterator[Batch]:
    """Decode files in batches, and report the unusable ones at the end.

    Unless ``skip`` is true, nothing is yielded after the first bad file. The remaining files are still
    decoded, so that one error can list all bad files.
    """
    problems: dict[str, str] = {}
    with ProgressMeter(f"decoding {path.name}", len(files), "files") as progress:
        for start in range(0, len(files), image.batch_rows):
            x, failed = image.read(files[start : start + image.batch_rows])
            problems |= {files[start + index]: problem for index, problem in failed.items()}
            good = np.delete(np.arange(len(x)), list(failed))
            if len(good) and (skip or not problems):
                yield start + good, x[good]
            progress.advance(len(x))
    if problems:
        named = [(file.removeprefix(f"{path}/"), problem) for file, problem in problems.items()]
        report_unusable(str(path), named, len(named), len(files), skip=skip)
