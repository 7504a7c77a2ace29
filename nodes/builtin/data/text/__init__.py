"""Prepares text for character-level language models.

`source.TextSource` reads the files, builds the vocabulary and cuts the text into windows. `shakespeare`
downloads the default text. Text columns of tabular data are handled by `pipeline.operations.text`
instead.
"""
