"""An optional Django app that keeps a row for each task, in the transaction that enqueues it.

The row says whether a task still has to run, and its message only makes a worker look at the row.

See also: docs/decisions/task-table.md.
"""
