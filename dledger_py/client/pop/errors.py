"""Decides which errors of a pop end its consumer."""

from dledger_py.client.errors import (
    AUTH_ERRORS,
    ClientError,
    ConsumerFailed,
    ResponseError,
    consumer_not_admitted,
    subscription_refused,
)
from dledger_py.client.subscriptions import Subscription
from dledger_py.remoting.wire.codes import ResponseCode

POP_CODES = (
    ResponseCode.SUCCESS,
    ResponseCode.PULL_NOT_FOUND,
    ResponseCode.POLLING_FULL,
    ResponseCode.POLLING_TIMEOUT,
)
"""The response codes of a pop that are not errors."""


def fatal_pop_error(
    group: str, subscription: Subscription, error: ClientError
) -> ConsumerFailed | None:
    """Return the consumer's failure if repeating the pop cannot help."""
    if isinstance(error, ConsumerFailed):
        return error
    if isinstance(error, AUTH_ERRORS):
        return consumer_not_admitted(group, error)
    code = error.code if isinstance(error, ResponseError) else None
    if isinstance(error, ResponseError) and code == ResponseCode.SUBSCRIPTION_PARSE_FAILED:
        return subscription_refused(subscription.expression, error)
    if code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
        return ConsumerFailed(
            f"a broker of topic {subscription.topic!r} does not support pop mode: {error}",
            hint="pop mode requires RocketMQ 5 or later; use consumer() instead",
        )
    return None
