"""The rules of the table of tasks, which keeps a row for each job in the application's database.

The row says whether a job still has to run, and its message only makes a worker look at the row.
Nothing here knows an ORM. An integration supplies the `statements`.

    enqueue ── INSERT in the caller's transaction          requests.py
       │ after the commit
       ▼
    sender ─── message ──▶ broker ──▶  claim  ──▶ task     sender.py, claims.py
       ▲                                 │
       │ overdue rows                    ▼ start, renew, finish
    sweeper ─────────────────────────▶ writer              sweeper.py, writer.py, rules.py

See also: docs/decisions/task-table.md.
"""
