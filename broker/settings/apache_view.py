"""Shows a member's settings under RocketMQ's names, for `getBrokerConfig` and `exportConfigs`."""

import os
from typing import Final

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.delay_levels import rocketmq_levels
from dledger_py.ledger.config import split_address

FIXED_SETTINGS: Final = {
    "clientCallbackExecutorThreads": str(os.cpu_count() or 1),  # `cpuNum` in exportMetrics.
    "enableDLegerCommitLog": "true",
    "enablePropertyFilter": "true",
    "filterServerNums": "0",
    "msgTraceTopicName": "RMQ_SYS_TRACE_TOPIC",
    "recallMessageEnable": "true",
    "slaveReadEnable": "true",
    "traceOn": "true",
}
"""The RocketMQ settings that have a fixed value in this broker."""


def rocketmq_settings(config: BrokerConfig, *, leads: bool) -> dict[str, str]:
    """Return the settings by name. The leader reports broker id 0, as it does to name servers."""
    values: dict[str, object] = {
        "brokerClusterName": config.cluster_name,
        "brokerName": config.broker_name,
        "brokerId": 0 if leads else config.broker_id,
        "brokerRole": "SYNC_MASTER" if leads else "SLAVE",
        "brokerIP1": split_address(config.advertised, owner=config.node)[0],
        "namesrvAddr": ";".join(config.namesrv),
        "listenPort": config.listen.rpartition(":")[2],
        "storePathRootDir": config.data_dir,
        "useTLS": config.tls.connect,
        "authenticationEnabled": config.access.enforces,
        "authorizationEnabled": config.access.enforces,
        "autoCreateTopicEnable": config.auto_create_topics,
        "autoCreateSubscriptionGroup": config.auto_create_groups,
        "messageDelayLevel": rocketmq_levels(config.delay_levels),
        "traceTopicEnable": config.trace_topic,
        "enableTopicMessageTypeCheck": config.check_message_types,
        "enableMixedMessageType": config.mixed_topics,
        "useServerSideResetOffset": config.server_side_reset,
        "defaultTopicQueueNums": config.default_topic_queues,
        "maxMessageSize": config.max_message_bytes,
        "fileReservedTime": config.retention_hours,
        "retentionBytes": config.retention_bytes,
        "keepUnfinished": config.keep_unfinished,
        "abandonedAfterSeconds": config.abandoned_after_s,
        "diskFloorBytes": config.disk_floor_bytes,
        "flushDiskType": "SYNC_FLUSH" if config.flush == "sync" else "ASYNC_FLUSH",
        "mappedFileSizeCommitLog": config.ledger.segment_size_bytes,
        "registerNameServerPeriod": config.register_period_s * 1000,
        "dLegerGroup": config.broker_name,
        "dLegerSelfId": config.node,
        "dLegerPeers": ";".join(
            f"{name}-{address}" for name, address in config.ledger.peers.items()
        ),
        "preferredLeaderId": config.preferred_leader,
        "transactionTimeOut": config.transaction_timeout_ms,
        "transactionCheckInterval": config.transaction_check_interval_ms,
        "transactionCheckMax": config.transaction_check_max,
    }
    return FIXED_SETTINGS | {name: _text(value) for name, value in values.items()}


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
