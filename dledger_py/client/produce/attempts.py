"""Tracks the failed attempts of one send, and derives the error that ends it."""

from dledger_py.client.errors import ClientError, QuotaExceeded, SendRefused, SendUncertain
from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.transport.route_tables import BrokerGroup


class Attempts:
    """The results of a send's attempts so far.

    Class attributes provide the initial values, because most sends never change them.
    """

    failures = 0
    denials = 0
    uncertain = False
    throttled = False
    """Whether a quota rejected the latest attempt."""
    only_unknown_topic = True
    reason = "the timeout expired before the first attempt"
    rejection = ""
    """The latest reason that a broker has given, which explains more than a later timeout."""
    broker_to_avoid: str | None = None
    uncertain_groups: tuple[BrokerGroup, ...] = ()
    """The broker group of each attempt with an unknown outcome."""
    unresponsive_groups: tuple[BrokerGroup, ...] = ()
    """The broker groups that may still be working on an attempt."""
    unsuitable_brokers: frozenset[str] = frozenset()
    """The names of the broker groups that lack a feature which the message needs."""

    def record(self, reason: str, *, uncertain: bool, unknown_topic: bool = False) -> None:
        self.failures += 1
        self.uncertain |= uncertain
        self.only_unknown_topic &= unknown_topic
        self.reason = reason
        self.throttled = False

    def record_auth_error(
        self, encoded: EncodedSend, error: ClientError, attempts_max: int
    ) -> None:
        """Record an access or TLS error, and fail the send after *attempts_max* such errors.

        After such an error, a retry can succeed only on a different server.
        """
        self.record(str(error), uncertain=False)
        self.denials += 1
        if self.denials >= attempts_max:
            raise self.final_error(encoded, retryable=False) from error

    def final_error(self, encoded: EncodedSend, *, retryable: bool, hint: str = "") -> ClientError:
        if self.uncertain:
            # A rejection may say that nothing was stored, which is true only of its own attempt.
            subject = "the last attempt failed: " if self.failures > 1 else ""
            return SendUncertain(encoded.topic, encoded.unique_id, subject + self.reason)
        if self.throttled:
            return QuotaExceeded(encoded.topic, encoded.unique_id, self.reason)
        return SendRefused(
            encoded.topic, encoded.unique_id, self.reason, retryable=retryable, hint=hint
        )
