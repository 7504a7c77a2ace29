"""Prepares tabular data for training, in memory that does not grow with its rows.

The data is parsed once, and its batches are read several times: to infer the column types, to count
the classes, to sample the training rows on which the pipeline is fitted, and to encode every row.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from nodes.builtin.data.blocks.manifest import SplitName
from nodes.builtin.data.config import DataConfig, dataset_name
from nodes.builtin.data.dataset import PIXEL_SCALE, Dataset
from nodes.builtin.data.encoded import Labels
from nodes.builtin.data.error_messages import translate_file_errors
from nodes.builtin.data.interface import InputOptions, Preparation
from nodes.builtin.data.label_encoding import LabelEncoder, label_key
from nodes.builtin.data.paths import find_files
from nodes.builtin.data.pipeline.fitted import FittedPipeline
from nodes.builtin.data.pipeline.fitting import LEFT_OUT, fit_pipeline, id_columns, text_columns
from nodes.builtin.data.pipeline.inference import InferredType, infer_formats
from nodes.builtin.data.pipeline.inputs import Input, is_string, plain_array
from nodes.builtin.data.pipeline.values import Ints
from nodes.builtin.data.preparation.splitting import TRAIN, Splitter
from nodes.builtin.data.preparation.writer import BlockWriter
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.readers.tabular.cells import is_missing_token
from nodes.builtin.data.readers.tabular.parsing import ParsedRows, sample_size
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.schema import Reading, Schema, TabularSchema
from nodes.builtin.data.tabular import labels
from nodes.builtin.data.tabular.fine_tuning import inherit_columns, inherit_pipeline
from nodes.builtin.data.tabular.image_paths import ImagePaths
from nodes.builtin.data.tabular.model_inputs import (
    load_pipeline,
    pipeline_encoder,
    read_as_trained,
    reading_as_trained,
)
from nodes.builtin.data.tabular.opening import open_split
from nodes.builtin.data.tabular.rows import Chunk, ChunkReader, Target
from nodes.builtin.data.tabular.selection import (
    choose_features,
    describe_column,
    find_labels,
    find_split_column,
    find_weights,
    with_step_columns,
)
from nodes.builtin.data.tabular.split_column import ColumnSplitter, SplitColumn
from nodes.errors import DataError
from nodes.run import FIT_SAMPLE_STREAM, ProgressMeter, random_words
from paramserver.base import Doubles, Floats, echo
from paramserver.files import Cache

SAMPLE_ROWS = 200_000
"""The most rows from which types are inferred, and to which the pipeline is fitted."""


def prepare_tabular(config: DataConfig, preparation: Preparation) -> Dataset:
    """Split and encode `data.path`, and any test and validation files.

    Raises:
        DataError: A file is missing or invalid. The message names the file, line and column.
        NotReady: The cache cannot be written.
    """
    assert config.path is not None
    name = dataset_name(config.path)
    base, choose_sparse, directories, reading = preparation
    _check_held_out_files(config, config.path)
    with contextlib.ExitStack() as stack:
        scratch = stack.enter_context(Cache.default().scratch())
        with ProgressMeter(f"reading {name}") as progress:
            known = base.schema.tabular if base else None
            options = replace(
                reading_as_trained(known, config),
                reading=known.reading if known else reading,
                scratch=scratch,
                progress=progress.update,
            )
            source = open_split(config, config.path, options)
            config = with_step_columns(source, config)
            selected = inherit_columns(source, config, base) if base else config
            label_columns = find_labels(source, selected.label)
            weights = find_weights(source, label_columns, selected)
            features = choose_features(
                source, label_columns, selected, known.columns if known else ()
            )
            split_by = find_split_column(source, label_columns, selected)
            columns = dict.fromkeys([*features, split_by, weights, *label_columns])
            verbatim = verbatim_columns(config, features, base)
            text = text_columns([one for one in config.pipeline if one.to != "number"], features)
            if config.task == "classification":
                _refuse_lists(source, label_columns[0], config)
                text += label_columns
            read = [column for column in columns if column is not None]
            data = stack.enter_context(source.parse(read, text=text, exact=verbatim))
            rows = _TrainingRows(
                name, data, features, label_columns, weights, split_by, verbatim, config, base
            )
            for line in source.query.unusual:
                echo(f"{data.name}: {line}")
        paths = ImagePaths(config.path, directories)
        pipeline = rows.fit(paths, None if choose_sparse else config.sparse)
        schema = rows.describe(source, pipeline, options.reading)
        writer = stack.enter_context(BlockWriter(name, config, schema))
        rows.write(writer, pipeline, paths)
        data.close()
        held_out: dict[SplitName, Path | None] = {
            "validation": config.validation_path,
            "test": config.test_path,
        }
        for split, path in held_out.items():
            if path is not None:
                options = replace(reading_as_trained(schema.tabular, config), scratch=scratch)
                other = open_split(config, path, options)
                if rows.by_column is not None:
                    rows.by_column.check_held_out(split, other)
                paths = ImagePaths(path, directories)
                with read_as_trained(
                    other, schema, InputOptions(config, labeled=True), paths
                ) as inputs:
                    for x, y in inputs.batches:
                        assert y is not None
                        writer.add(split, x, y)
        return writer.finish()


def verbatim_columns(
    config: DataConfig, features: list[str], base: Pretrained | None = None
) -> list[str]:
    """Return the columns whose strings must be kept as they are, even if they look like numbers.

    These are the strings of a query's result, the columns that a step casts, and those that the model
    to fine-tune, ``base``, reads as text.
    """
    if config.sql is not None:
        return features
    inherited = load_pipeline(base.schema.tabular).inputs if base and base.schema.tabular else ()
    texts = [
        one.name for one in inherited if one.kind not in ("number", "date") and not one.numeric
    ]
    formatted = [one.name for one in inherited if one.decimal is not None]
    return [*text_columns(config.pipeline, features), *texts, *formatted]


def _refuse_lists(source: TabularData, label: str, config: DataConfig) -> None:
    """Raise `DataError` if the label column of a classification has lists."""
    typed = config.kind in ("jsonl", "parquet") and not config.sql
    values = source.first_values(label) if typed else None
    if values is not None and pa.types.is_list(plain_array(values).type):
        raise DataError(
            f'{source.name}: label column {label!r} has lists: set data.task to "multilabel", or to '
            '"regression" for lists of targets'
        )


def _check_held_out_files(config: DataConfig, path: Path) -> None:
    """Raise `DataError` if the folder or pattern ``path`` also covers a held-out split's file."""
    for key in ("test_path", "validation_path"):
        other = getattr(config, key)
        if other is None or other == path or path.is_file():
            continue
        with translate_file_errors(path):
            training = {os.path.realpath(file) for file in find_files(path)}
            shared = sorted(f for f in find_files(other) if os.path.realpath(f) in training)
        if shared:
            raise DataError(
                f"{shared[0]}: is in both data.path and data.{key}, so held-out rows would be "
                "trained on: move it, or narrow the pattern"
            )


class _TrainingRows:
    """The parsed rows of `data.path`, with their column formats, their classes and the class counts.

    Args:
        name: The dataset's name, for messages.
        data: The feature columns, any column to split by, and the label columns.
        features: The feature columns.
        label_columns: The label columns.
        weights: The column of sample weights, or None.
        split_by: The result of `find_split_column`.
        verbatim: The result of `verbatim_columns`.
        config: A recipe's `data` section.
        base: The model to fine-tune, or None.
    """

    def __init__(
        self,
        name: str,
        data: ParsedRows,
        features: list[str],
        label_columns: tuple[str, ...],
        weights: str | None,
        split_by: str | None,
        verbatim: list[str],
        config: DataConfig,
        base: Pretrained | None,
    ) -> None:
        self.name = name
        self.data = data
        self.config = config
        self.base = base
        self.features = features
        self._ids = id_columns(config.pipeline, features)
        if base and base.schema.tabular:
            inherited = load_pipeline(base.schema.tabular).inputs
            self._ids.update(one.name for one in inherited if one.kind == "id")
        sample = data.sample(SAMPLE_ROWS)
        self.formats = infer_formats(
            sample,
            {*verbatim, *label_columns},
            data.batches(),
            data.categorical.intersection(features),
        )
        self._split_column = None
        if split_by is not None:
            # The new rows may not show whether the day or the month comes first.
            known = base.schema.tabular if base and split_by in features else None
            inputs = load_pipeline(known).inputs if known else ()
            dates = {one.name: InferredType(one) for one in inputs if one.kind == "date"}
            self._split_column = SplitColumn.infer(split_by, config, sample, self.formats | dates)
        del sample  # the passes below need the memory
        classes = partial(_find_classes, data, label_columns[0], config, base)
        self.target = replace(Target.of(data, label_columns, config.task, classes), weights=weights)
        if config.task == "regression" and config.on_error == "skip":
            self.target = self.target.rejecting_absurd(data, config)
        self.stratified = config.task == "classification"
        self.counts = np.zeros(self.target.outputs if self.stratified else 1, np.int64)
        reader = self._reader()
        for chunk in reader.chunks():
            _, y = reader.labels(chunk)
            self.counts += np.bincount(y, minlength=len(self.counts)) if self.stratified else len(y)
        if not self.counts.any():
            reader.finish()  # this raises an error that says why no row remains
        self.by_column: ColumnSplitter | None = None
        if self._split_column is not None:
            self.by_column = ColumnSplitter(
                data.name, config, self._split_column, data.rows, self._split_keys
            )
            echo(self.by_column.describe(features))

    def fit(self, paths: ImagePaths, sparse: bool | None) -> FittedPipeline:
        """Fit the pipeline to training rows, and print what the user should know about it.

        Invariant: every statistic and vocabulary comes from training rows only. Otherwise information
        from the held-out rows would leak into the features, and their metrics would look better than
        the model's results on new data. `_sample` therefore assigns the splits first and keeps only
        training rows, and `write` later repeats the same assignment with a new splitter.

        For example, suppose that the training rows have the ages 20, 30 and 40, and a test row has the
        age 90 and the only city "Oslo". A missing age is imputed as the median 30, not 35, and "Oslo"
        gets no one-hot feature, just like a city that first appears in prediction.

        Only the list of classes and the spelling of numbers and dates are taken from all rows, because
        every row must be readable.
        """
        config = self.config
        base = self.base
        rows = self._splitter().sizes["train"]
        sample, weights = self._sample(rows)
        sample = paths.resolve(sample, paths.find_columns(sample, config.pipeline))
        # If bad rows may be skipped, a word that the training sample lacks is such a row, and does not
        # turn a column of numbers into categories.
        skip = config.on_error == "skip"
        formats = {
            name: one
            for name, one in self.formats.items()
            if not skip or one.declared or one.input.kind != "category"
        }
        fit = partial(
            fit_pipeline,
            config.pipeline,
            sample,
            rows=rows,
            scaling=config.scaling,
            formats=formats,
            sparse=sparse,
            weights=weights,
        )
        try:
            pipeline, notes = inherit_pipeline(base, config, sample, fit)
        except DataError as error:
            raise DataError(f"{self.data.name}: {error}") from None
        if config.example_shape and not config.pipeline:
            _require_numbers(self.data.name, pipeline)
        for note in notes:
            echo(f"{'warning: ' if note.startswith(LEFT_OUT) else ''}{self.data.name}: {note}")
        return pipeline.model_copy(
            update={"dense_scale": PIXEL_SCALE if config.rescale_pixels else 1.0}
        )

    def describe(self, source: TabularData, pipeline: FittedPipeline, reading: Reading) -> Schema:
        """Return the schema that is stored with the model: its features, labels and preprocessing.

        The schema also records the names of the columns that training does not use. They are taken from
        ``source``, which is the input data before any columns were dropped.
        """
        config = self.config
        target = self.target
        columns = tuple(one.name for one in pipeline.inputs)
        known = self.base.schema.tabular if self.base else None
        changed = {*source.changed, *(known.changed if known else ())}
        points = {*source.point_columns, *(known.point_columns if known else ())}
        tabular = TabularSchema(
            pipeline=pipeline.to_json(),
            columns=columns,
            names=source.names,
            labels=target.names,
            named=source.named,
            decimal_comma=source.decimal_comma or bool(known and known.decimal_comma),
            point_columns=tuple(sorted(points)),
            from_query=config.sql is not None,
            changed=tuple(
                n for n in (*columns, *target.names, target.weights) if n and n in changed
            ),
            date_formats=tuple(source.query.date_formats.items()),
            date_zones=tuple(
                one for one in source.query.date_zones.items() if one[0] not in columns
            ),
            sample_weight=target.weights,
            images=pipeline.image_spans,
            reading=reading,
            delimiter=source.delimiter,
        )
        names = target.encoder.names if target.encoder is not None else ()
        if config.task == "multilabel" and source.named and len(target.names) > 1:
            names = target.names
        elif config.task == "multilabel" and not names and self.base is not None:
            old = self.base.schema  # the positions of an indicator matrix are that model's classes
            same = (old.task, old.outputs) == (config.task, target.outputs)
            names = old.class_names if same else ()
        return Schema(
            config.task,
            (pipeline.width,),
            target.outputs,
            names,
            tabular=tabular,
            text_labels=self._stores_text(source),
            ids=pipeline.ids,
            target=self.base.target(config, target.outputs, target.names) if self.base else None,
            inherited=self.base is not None,
        )

    def write(self, writer: BlockWriter, pipeline: FittedPipeline, paths: ImagePaths) -> None:
        """Preprocess every valid row with ``pipeline``, and pass it to ``writer`` with its split."""
        reader = self._reader()
        encode = pipeline_encoder(pipeline, paths)
        with ProgressMeter(f"preparing {self.name}", int(self.counts.sum())) as progress:
            for chunk, y, splits in self._assigned(reader, pipeline.dense_width):
                valid, x = reader.encode(chunk, encode)
                writer.add(splits[valid], reader.weigh(x, chunk, valid), y[valid])
                progress.advance(len(chunk))
        reader.counts.counts.pop("rare", None)  # which is what the feature for them is trained on
        reader.finish()

    def _stores_text(self, source: TabularData) -> bool:
        """Return True if a Parquet file stores labels such as "1" or "true" as strings.

        Predictions then return those labels as strings too.
        """
        encoder = self.target.encoder
        typed = self.config.kind == "parquet" and not self.config.sql
        if not typed or encoder is None or not labels.only_numbers(encoder.names):
            return False
        stored = source.first_values(self.target.names[0])
        return stored is not None and is_string(plain_array(stored).type)

    def _sample(self, rows: int) -> tuple[pa.Table, Floats | None]:
        """Return a uniform sample of the ``rows`` training rows (or all), and any sample weights."""
        first = next(self.data.batches())
        # Numbers and dates count as 8 bytes, so that the sample is the same in every file format.
        parsed = {name for name, one in self.formats.items() if one.input.kind != "category"}
        if self.target.encoder is None:
            parsed.update(n for n in self.target.names if pa.types.is_string(first[n].type))
        sizes = (8 * len(first) if n in parsed else first[n].nbytes for n in first.schema.names)
        size = sample_size(len(first), sum(sizes), SAMPLE_ROWS)
        chosen = np.arange(min(rows, size))
        if rows > size:  # one random row of each of `size` equal ranges
            bounds = np.arange(size + 1) * rows // size
            words = random_words(self.config.split_seed, FIT_SAMPLE_STREAM, 0, size)
            chosen = bounds[:-1] + words % np.diff(bounds)
        batches = []
        weights = []
        seen = 0
        for chunk, _, splits in self._assigned(self._reader()):
            training = np.flatnonzero(splits == TRAIN)
            start, stop = np.searchsorted(chosen, [seen, seen + len(training)])
            taken = training[chosen[start:stop] - seen]
            batches.append(chunk.batch.select(self.features).take(taken))
            given = self.target.read_weights(chunk.batch)
            if given is not None:
                weights.append(given[taken])
            seen += len(training)
        sample = pa.Table.from_batches(batches).combine_chunks()
        return sample, np.concatenate(weights) if weights else None

    def _assigned(
        self, reader: ChunkReader, dense_width: int = 1
    ) -> Iterator[tuple[Chunk, Labels, npt.NDArray[np.uint8]]]:
        """Yield chunks of valid rows, with each row's label and the split that it is assigned to."""
        splitter = self._splitter()
        for complete in reader.chunks(dense_width):
            chunk, y = reader.labels(complete)
            if not len(chunk):
                continue
            if isinstance(splitter, ColumnSplitter):
                yield chunk, y, splitter.assign(splitter.column.read(chunk.batch))
            else:
                classes = y.astype(np.int32, copy=False) if self.stratified else len(y)
                yield chunk, y, splitter.assign(classes)

    def _split_keys(self) -> Iterator[tuple[Ints, Doubles]]:
        """Yield the positions of each chunk of valid rows, and their keys in the column to split by."""
        assert self._split_column is not None
        reader = self._reader()
        for complete in reader.chunks():
            chunk, _ = reader.labels(complete)
            yield chunk.positions, self._split_column.read(chunk.batch)

    def _reader(self) -> ChunkReader:
        inputs = [one.input for one in self.formats.values()]
        for index, one in enumerate(inputs):
            if one.is_plain_number and one.name in self._ids:  # a word among them is no bad cell
                inputs[index] = Input(name=one.name, kind="id", numeric=True)
        return ChunkReader(
            self.data,
            self.features,
            inputs,
            self.target,
            self.config,
            self._split_column,
            may_drop=self.config.columns is None,
        )

    def _splitter(self) -> Splitter | ColumnSplitter:
        if self.by_column is not None:
            return self.by_column
        config = self.config
        test = config.test_path is None
        validation = config.validation_path is None
        return Splitter(self.name, config, self.counts, test=test, validation=validation)


def _require_numbers(location: str, pipeline: FittedPipeline) -> None:
    """Raise `DataError` if the data has categories, text or dates where a model expects numbers."""
    for column in pipeline.inputs:
        if column.kind in ("category", "id", "text", "tokens", "date"):
            raise DataError(
                f"{location}: column {column.name!r} has the type {column.kind}, but the model expects "
                "numbers: encode it as the model was trained, add it to data.drop, or, if it has "
                'numeric IDs, add a step { type = "cast", to = "number" } for it to data.pipeline'
            )


def _find_classes(
    data: ParsedRows, label: str, config: DataConfig, base: Pretrained | None
) -> LabelEncoder:
    """Return the `LabelEncoder` for the classes in the data's label column.

    When fine-tuning a model that predicts the same column, the classes of that model, ``base``, come
    first.
    """
    if config.class_names is not None:
        return LabelEncoder(config.class_names, accept_indices=True)
    found = list(labels.count_labels(data, label))
    if labels.only_numbers(found):
        found = [text for text in found if not is_missing_token(text)]
    location = f"{data.name}: {describe_column(data, label)}"
    if base and (known := base.classes(config, map(label_key, found), location, [label])):
        return known
    return labels.find_classes(data, label, found, config.classes)
