"""Every reason for which the model lets a rule be broken.

An *intended effect* is what an operator's command or an application's argument asks for. It quotes
the manual, and covers only the messages and the time that it concerns. Everything else is a
*limitation* of the product, and has a row in docs/reference/limitations.md.
"""

from chaos.sim.search.model.excuses import (
    choices,
    consumer_limits,
    definition_commands,
    message_commands,
    server_limits,
)
from chaos.sim.search.model.excuses.excuse import Clause, Effect, Excuse

_MODULES = (message_commands, definition_commands, choices, consumer_limits, server_limits)

EXCUSES = tuple(
    value for module in _MODULES for value in vars(module).values() if isinstance(value, Excuse)
)
EFFECTS = tuple(excuse for excuse in EXCUSES if isinstance(excuse, Effect))
CLAUSES = tuple(excuse for excuse in EXCUSES if isinstance(excuse, Clause))
