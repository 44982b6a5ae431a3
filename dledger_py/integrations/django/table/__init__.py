"""An optional Django app that keeps a row for each task, in the transaction that enqueues it.

It supplies the model and the statements. `dledger_py.tasks.table` has the rules.
"""
