"""The files of the archive: chunks, the folder that holds them, and the bucket.

All calls block. `dledger_py.broker.archive` decides what is archived, and when.
"""
