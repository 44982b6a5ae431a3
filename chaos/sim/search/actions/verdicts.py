"""A second verdict for a transaction, as another process of its producer group may send one."""

from contextlib import suppress
from math import inf

import trio
from attrs import define, field

from chaos.sim.search.invariants import BrokenInvariant
from chaos.sim.search.model.history import Message
from chaos.sim.search.stage import Stage
from dledger_py.client import ClientError, Receipt, Refused
from dledger_py.client.transport.connection import open_connection
from dledger_py.remoting.commands.transactions import COMMIT, ROLLBACK, EndTransaction
from dledger_py.remoting.wire.message import parse_offset_message_id


@define(eq=False, kw_only=True)
class SecondVerdict:
    stage: Stage
    message: Message
    commits: bool
    after_s: float
    first_verdict: trio.Event = field(factory=trio.Event)
    """Set when the producer sends its own verdict."""
    _has_succeeded: bool = False
    _is_refused: bool = True

    async def send(self, receipt: Receipt) -> None:
        """Send it to the member that stored the half message, once the first one is on its way."""
        program = self.stage.programs[self.message.producer]
        host, port, position = parse_offset_message_id(receipt.offset_message_id)
        request = EndTransaction(
            producer_group=self.message.producer,
            tran_state_table_offset=receipt.queue_offset,
            commit_log_offset=position,
            commit_or_rollback=COMMIT if self.commits else ROLLBACK,
            topic=self.message.topic,
        )
        dial, credentials = program.environment.dial, self.stage.users.held_by(program.machine)
        with suppress(ClientError):
            async with open_connection(
                host, port, dial=dial, credentials=credentials
            ) as connection:
                await self.first_verdict.wait()
                await trio.sleep(self.after_s)
                self._is_refused = False
                try:
                    await connection.call(request)
                    self._has_succeeded = True
                except Refused:
                    self._is_refused = True

    def correct_outcome(self) -> None:
        """Correct the outcome that the producer has recorded. **Raises** BrokenInvariant."""
        message, faults = self.message, self.stage.history.disturbances()
        if self._has_succeeded:
            may_be_lost = any(fault.loses_since_s < inf for fault in faults)
            if message.outcome == "stored" and not self.commits and not may_be_lost:
                raise BrokenInvariant(f"verdict: {message.name} was committed and rolled back")
            message.outcome = "stored" if self.commits else "rolled back"
        elif self.commits and not self._is_refused and message.outcome == "rolled back":
            message.outcome = "unknown"
