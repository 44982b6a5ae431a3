"""Names the owner for whom a task works, so that shared limits can be divided between owners.

The owner is a context variable, because it has to reach the metadata caches and the connections to
the brokers through every handler, and the tasks that a handler starts inherit it.

See also: `dledger_py.limits`.
"""

from contextvars import ContextVar
from typing import Final

CURRENT_OWNER: Final = ContextVar("owner", default="the proxy")
"""The `Caller.owner` of the call that is being served. Background work has the default."""
