"""The indexes that are derived from the log, and the code that finds and reads messages.

    consume_queues   maps queue offsets to records; see also `queue_files` and `checkpoints`
    archived_queues  continues them in the archive; see also `units` and `archived_keys`
    key_index        maps keys to records; `key_search` queries it
    message_reader   reads message records and their store times

All files written by this package are derived data. They can be deleted, and replaying the log
rebuilds them.
"""
