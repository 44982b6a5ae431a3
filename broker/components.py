"""Factories for the broker components that depend on the wall clock.

The embedded cluster replaces them with subclasses that support virtual time
(`dledger_py.embedded.virtual_time`). A production broker always uses the defaults.
"""

from collections.abc import Callable

from attrs import frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.deliveries import Deliveries
from dledger_py.broker.pop.lite_cleanup import LiteCleanup, ReportLosses
from dledger_py.broker.pop.redelivery import Redelivery
from dledger_py.broker.pop.selection import PopSelection
from dledger_py.broker.produce.message_encoding import MessageEncoder
from dledger_py.broker.retention.retention import Retention
from dledger_py.broker.transaction.check_back import CheckBack


@frozen(kw_only=True)
class Components:
    """The classes that a `Broker` instantiates for its replaceable components."""

    message_encoder: Callable[[BrokerContext], MessageEncoder] = MessageEncoder
    pop_selection: type[PopSelection] = PopSelection
    deliveries: type[Deliveries] = Deliveries
    redelivery: type[Redelivery] = Redelivery
    check_back: type[CheckBack] = CheckBack
    retention: type[Retention] = Retention
    lite_cleanup: Callable[[BrokerContext, ReportLosses], LiteCleanup] = LiteCleanup
