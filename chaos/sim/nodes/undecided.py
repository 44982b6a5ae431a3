"""The `check` function of simulated producers that never die and whose blocks never fail."""

from dledger_py.client import Message, TransactionState


async def undecided(message: Message) -> TransactionState:
    """Leave the outcome open. The client itself remembers the outcomes of such a producer."""
    return TransactionState.UNKNOWN
