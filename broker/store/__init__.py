"""Finding and reading messages: indexes derived from the log, and readers of its records.

    consume_queues   offset of a queue → record; files in `queue_files`, durable by `checkpoints`
    key_index        key → records, searched by `key_search`
    message_reader   index units → records, and their store times

Everything on disk here is derived: it can be deleted, and applying the log builds it again.
"""
