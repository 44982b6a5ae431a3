"""The options that a client needs for transactions, for tests in which no check decides one."""

from dledger_py.client import TransactionState


async def undecided(message) -> TransactionState:
    return TransactionState.UNKNOWN


TRANSACTIONAL = {"producer_group": "payers", "check": undecided}
BLOCKING_TRANSACTIONAL = TRANSACTIONAL | {"check": lambda message: TransactionState.UNKNOWN}
