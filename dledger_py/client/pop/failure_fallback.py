"""Reports a failure to Apache's brokers, which lack `ReportFailure`.

The consumer then decides in their place. It requests the group's settings for each failure, so that
a change takes effect immediately. For a dead letter, it sends the message back as a push consumer
does, and then acknowledges it.
"""

from typing import Final

from attrs import define, field

from dledger_py.client.consume.send_back import DEAD_LETTER_LEVEL, send_back_request
from dledger_py.client.errors import ClientError
from dledger_py.client.failures import FailureReport
from dledger_py.client.pop.acks import REPORT_TIMEOUT_S, Acknowledger
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.client.transport import retry
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.remoting.commands.groups import GetGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.pop import Outcome
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.remoting.retry_policies import stored_policy
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Malformed

_GROUP_CODES: Final = (
    ResponseCode.SUCCESS,
    ResponseCode.SYSTEM_ERROR,  # Apache's brokers also use this code for permanent errors.
)


@define(eq=False, kw_only=True)
class FallbackReport:
    """The requests for one failure. A repeated `send` continues with the one that has failed."""

    requester: QueueRequester
    acknowledger: Acknowledger
    group: str
    ordered: bool
    popped: PoppedMessage
    report: FailureReport
    default_delay_s: float
    _send_back: SendBack | None = field(default=None, init=False)
    _is_sent_back: bool = field(default=False, init=False)

    async def send(self) -> bool:
        """Return whether the message has become a dead letter. **Raises** ClientError."""
        popped, queue = self.popped, self.popped.message.queue
        if self._send_back is None:
            if not await self._is_last_attempt() and await self._request_retry():
                return False
            # With a limit other than 0, a group without retry queues would drop the message.
            self._send_back = send_back_request(
                self.requester, popped.message, self.group, DEAD_LETTER_LEVEL, 0, self.report.reason
            )
        # A copy of one of the group's own dead letters would be delivered to it again.
        if not self._is_sent_back and queue.topic != DEAD_LETTER_PREFIX + self.group:
            await self.requester.request(queue, self._send_back, REPORT_TIMEOUT_S)
            self._is_sent_back = True
        await self.acknowledger.acknowledge(queue, popped.handle, popped.order_key.lite_topic)
        return True

    async def _is_last_attempt(self) -> bool:
        message, attempts_max = self.popped.message, self.report.attempts_max
        if attempts_max is None and not self.ordered and self.requester.is_apache(message.queue):
            attempts_max = 1 + (await self._read_group()).retry_max_times  # Ours apply this limit.
        return attempts_max is not None and message.delivery_attempt >= attempts_max

    async def _request_retry(self) -> bool:
        """Start the retry delay, or return False if the broker allows no further attempt."""
        message, delay_s = self.popped.message, self.report.delay_s
        if delay_s is None:
            delay_s = self.default_delay_s
            if policy := stored_policy((await self._read_group()).group_retry_policy):
                delay_s = policy.delay_ms(message.delivery_attempt - 1) / 1000
        is_exhausted = await self.popped.report(
            self.requester, self.group, Outcome.FAIL, delay_s, reason=self.report.reason
        )
        return not is_exhausted

    async def _read_group(self) -> GroupConfig:
        """Return the group's settings, or the defaults if the brokers withhold them."""
        queue, request = self.popped.message.queue, GetGroup(group=self.group)
        try:
            reply = await self.requester.request(queue, request, REPORT_TIMEOUT_S, _GROUP_CODES)
            if reply.code == ResponseCode.SUCCESS:
                return decode_body(GroupConfig, reply.body)
        except Malformed:
            pass
        except ClientError as error:
            if retry.is_transient(error):
                raise
        return GroupConfig(group_name=self.group)
