"""Reads the `namesrv.conf` of a RocketMQ name server.

As in RocketMQ, the name server listens on all interfaces unless `bindAddress` is set.
`kvConfigPath` names the file that stores the configuration entries, and its directory becomes
`data_dir`.

**Source**: RocketMQ 5.3's `NamesrvConfig.java`, `NamesrvStartup.java`.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from dledger_py.namesrv.kv_file import FILE_NAME
from dledger_py.runtime.interfaces import any_address, own_address
from dledger_py.runtime.property_settings import (
    OWN_KEYS,
    KeyMapping,
    Properties,
    PropertyFormat,
    flag,
    ignore_keys,
    number,
    path,
)

LISTEN_PORT: Final = 9876

KEY_MAPPINGS: Final[Mapping[str, KeyMapping]] = {
    **OWN_KEYS,
    "scanNotActiveBrokerInterval": KeyMapping("expiry_scan_ms", number),
    "supportActingMaster": KeyMapping("policy.support_acting_master", flag),
    "deleteTopicWithBrokerRegistration": KeyMapping(
        "policy.delete_topic_with_broker_registration", flag
    ),
    "orderMessageEnable": KeyMapping("policy.order_message_enable", flag),
    "returnOrderTopicConfigToBroker": KeyMapping(
        "policy.return_order_topic_config_to_broker", flag
    ),
    "enableTopicList": KeyMapping("policy.enable_topic_list", flag),
    "enableAllTopicList": KeyMapping("policy.enable_all_topic_list", flag),
    "needWaitForService": KeyMapping("policy.need_wait_for_service", flag),
}

COMBINED_KEYS: Final[Mapping[str, str]] = {
    "listenPort": "listen",
    "bindAddress": "listen",
    "kvConfigPath": "data_dir",
}

IGNORED_KEYS: Final = (
    ignore_keys(
        "broker groups elect their own leaders and do not use a controller",
        *(
            "(enable)?[cC]ontroller.*",
            "jraft.*",
            "enableElect.+",
            "electMaster.+",
            "mappedFileSize",
        ),
        *("notifyBrokerRoleChanged", "scanInactiveMaster.+", "processReadEvent"),
    ),
    ignore_keys(
        "one event loop serves all requests; there are no thread pools or queues to size",
        *(".+ThreadPool(Nums|QueueCapacity)", "unRegisterBrokerQueueCapacity", "server.+"),
        *("client.+", "writeBuffer.+", "useEpoll.+", "enableShutdown.+", "shutdownWait.+"),
    ),
    ignore_keys(
        "this feature is either unsupported or needs no configuration",
        *("rocketmqHome", "configStorePath", "configBlackList", "productEnvName", "clusterTest"),
        *("notifyMinBrokerIdChanged", "waitSecondsForService", "metrics?[A-Z].+"),
    ),
)


def _combine(properties: Properties) -> None:
    port = properties.read("listenPort", number, LISTEN_PORT)
    bind_host = properties.text("bindAddress", "0.0.0.0")
    if bind_host == "0.0.0.0":  # In Java, this address includes IPv6.
        bind_host = any_address(own_address())
    properties.set_value("listen", f"{bind_host}:{port}", "listenPort")
    file = properties.read("kvConfigPath", path, "")
    if not file:
        return
    if Path(file).name != FILE_NAME:
        raise ValueError(f"kvConfigPath = {file!r}: the file must be named {FILE_NAME}")
    properties.set_value("data_dir", str(Path(file).parent), "kvConfigPath")


NAMESRV_CONF: Final = PropertyFormat(
    name="the namesrv.conf of a RocketMQ name server",
    key_mappings=KEY_MAPPINGS,
    combined=COMBINED_KEYS,
    combine=_combine,
    ignored_keys=IGNORED_KEYS,
)
