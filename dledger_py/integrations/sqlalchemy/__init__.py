"""Keeps the table of tasks in a SQLAlchemy 2 database, so that a job can join a transaction.

    app = TaskApp("shop", table=TaskTable(Base.metadata, engine))

    with Session.begin() as session:
        session.add(order)
        charge.using(session=session).enqueue(order.id)

See docs/guide/applications/tasks.md for the guide.
"""

import sqlalchemy

from dledger_py.integrations.sqlalchemy.sessions import TaskTable
from dledger_py.library_checks import require_supported

require_supported("sqlalchemy", sqlalchemy.__version__)

__all__ = ["TaskTable"]
