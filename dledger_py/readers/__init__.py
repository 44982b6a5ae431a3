"""One reader for each format of the files that people write or edit.

Every reader starts with `text_files`, which handles encodings and line endings. It raises a
ValueError that gives the line and the cause, and the caller adds the name of the file. TOML and PEM
need no reader here, because `tomllib` and `ssl` parse them.

Importing this package loads only the standard library and attrs, so that the client can use it.
"""
