"""Requests that reveal what a broker supports. Even a client that only sends needs them."""

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Reply, Request


@frozen(kw_only=True)
class GetBrokerConfigReply(Reply):
    version: str  # a DataVersion, encoded as JSON
    now_ms: int | None = None  # The broker's clock, for the proxy. RocketMQ's brokers omit it.


@frozen(kw_only=True)
class GetBrokerConfig(Request[GetBrokerConfigReply]):
    """Get the broker's settings. The response body has one `key=value` pair per line. Code 26."""

    code = RequestCode.GET_BROKER_CONFIG


@frozen(kw_only=True)
class FeatureLevelReply(Reply):
    level: int  # the feature level that the broker group uses
    highest: int  # the highest level that this member supports


@frozen(kw_only=True)
class GetFeatureLevel(Request[FeatureLevelReply]):
    """Get the current feature level and the highest level that this broker supports. Code 59002.

    This is an extension to RocketMQ's protocol. The leader queries the other members before raising
    the broker group's feature level.
    """

    code = RequestCode.GET_FEATURE_LEVEL
