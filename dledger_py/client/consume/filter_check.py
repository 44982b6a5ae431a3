"""Has a broker validate a consumer's SQL filters before the consumer joins its group.

The Java client does the same, because Apache's brokers may silently drop a heartbeat that has an
invalid filter. If no broker is available, the first pull or pop reports the error instead.
"""

import logging
from collections.abc import Iterable
from typing import Final

import anyio

from dledger_py.client.errors import ClientError, NoRoute, ResponseError, subscription_refused
from dledger_py.client.services import Services
from dledger_py.client.subscriptions import Subscription
from dledger_py.remoting.commands.clients import CheckClientConfig, CheckClientRequestBody
from dledger_py.remoting.commands.heartbeats import TAG_EXPRESSION
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.wire.codes import ResponseCode

logger = logging.getLogger(__name__)

TIMEOUT_S: Final = 3.0

INVALID_FILTER_CODES: Final = frozenset(
    {
        ResponseCode.SUBSCRIPTION_PARSE_FAILED,
        ResponseCode.FILTER_DATA_NOT_EXIST,
        ResponseCode.SYSTEM_ERROR,  # Sent by Apache's brokers if SQL92 filtering is disabled.
    }
)


async def check_filters(
    services: Services, group: str, subscriptions: Iterable[Subscription]
) -> None:
    """**Raises** ConsumerFailed if a broker rejects one of the filters."""
    with anyio.move_on_after(TIMEOUT_S):
        for subscription in subscriptions:
            if subscription.expression_type == TAG_EXPRESSION:
                continue
            try:
                refusal = await _refusal(services, group, subscription)
            except ClientError as error:
                logger.debug("consumer group %s could not validate its filter: %s", group, error)
                continue
            if refusal is not None:
                raise subscription_refused(subscription.expression, refusal)


async def _refusal(
    services: Services, group: str, subscription: Subscription
) -> ResponseError | None:
    """Ask one of the topic's brokers, or any broker if the topic does not exist yet."""
    try:
        addresses = (await services.routes.get(subscription.topic)).addresses
    except NoRoute:
        addresses = await services.routes.all_brokers()
    body = CheckClientRequestBody(
        client_id=services.membership.client_id, group=group, subscription_data=subscription.data()
    )
    for address in sorted(addresses, key=services.membership.is_silent)[:1]:
        connection = await services.pool.get(address)
        try:
            await connection.call(CheckClientConfig(), encode_body(body), timeout_s=TIMEOUT_S)
        except ResponseError as error:
            if error.code in INVALID_FILTER_CODES:
                return error
            raise
    return None
