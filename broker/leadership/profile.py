"""Describes how this member is configured to lead, for `monitoring.succession`."""

from operator import attrgetter
from typing import Final

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.settings.live import RUNTIME_SETTINGS
from dledger_py.monitoring.succession import FILE_SETTINGS, SITE_SETTINGS, Profile

_PROFILE_SETTINGS: Final = (
    *(name for name in RUNTIME_SETTINGS.values() if name != "disk_floor_bytes"),
    *FILE_SETTINGS,
    *SITE_SETTINGS,
)


def profile_of(broker: BrokerContext) -> Profile:
    """Return what clients would notice if this member became the leader."""
    config, registrar = broker.config, broker.registrar
    settings = {name: str(attrgetter(name)(config)) for name in _PROFILE_SETTINGS}
    settings["namesrv"] = ",".join(config.namesrv)
    is_registered = registrar.statistics().registered_count > 0
    return Profile(settings, is_registered if registrar.is_member() else None)
