"""Reads RocketMQ's `broker.conf`.

The keys that describe addresses are translated as follows:

- `brokerIP1` and `listenPort` become this node's client address in `members`. The host defaults to
  this machine's address. As in RocketMQ, the broker listens on all interfaces.
- `dLegerPeers` becomes `ledger.peers`, the addresses that members use for replication.
- `dLegerSelfId` becomes `node`.
- `namesrvAddr` becomes `namesrv`, and defaults to the environment variable NAMESRV_ADDR.

`dLegerPeers` does not contain the client addresses of the other members, so `learn_members` is
enabled. Settings that require slaves, controllers or a broker container are rejected.

**Source**: RocketMQ 5.3's `BrokerConfig.java`, `MessageStoreConfig.java`, `BrokerStartup.java`.
"""

import re
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from dledger_py.broker.settings.rules import RANGES
from dledger_py.runtime.addresses import is_ip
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
    words,
)
from dledger_py.values.quantities import MILLISECONDS, quantity_of

LISTEN_PORT: Final = "10911"
NAMESRV_VARIABLE: Final = "NAMESRV_ADDR"
GROUP_EXAMPLE: Final = (
    "enableDLegerCommitLog=true, dLegerSelfId=n0 and"
    " dLegerPeers=n0-10.0.0.1:40911;n1-10.0.0.2:40911;n2-10.0.0.3:40911"
)

ROCKETMQ_STORE_FILES: Final = ("commitlog", "config/topics.json")
"""The files that identify a directory as a RocketMQ store."""

LOCAL_HOSTS: Final = ("localhost", "0.0.0.0", "::", "[::]", "::1", "[::1]")
_PEER: Final = re.compile(r"([^-\s]+)-(\S+:\d+)")


def _parse_flush_mode(text: str) -> str:
    flush_mode = {"SYNC_FLUSH": "sync", "ASYNC_FLUSH": "async"}.get(text.strip().upper())
    if flush_mode is None:
        raise ValueError("expected SYNC_FLUSH or ASYNC_FLUSH")
    return flush_mode


def _parse_register_period(text: str) -> int:
    """Convert milliseconds to whole seconds, limited to the range 10 to 60 as in RocketMQ."""
    return min(max(MILLISECONDS.parse(text) // 1000, 10), RANGES["register_period_s"][1])


def _numeric(setting: str) -> KeyMapping:
    return KeyMapping(setting, quantity_of(setting).parse)


KEY_MAPPINGS: Final[Mapping[str, KeyMapping]] = {
    **OWN_KEYS,
    "brokerClusterName": KeyMapping("cluster_name"),
    "flushDiskType": KeyMapping("flush", _parse_flush_mode),
    "autoCreateTopicEnable": KeyMapping("auto_create_topics", flag),
    "autoCreateSubscriptionGroup": KeyMapping("auto_create_groups", flag),
    "messageDelayLevel": KeyMapping("delay_levels"),
    "defaultTopicQueueNums": _numeric("default_topic_queues"),
    "traceTopicEnable": KeyMapping("trace_topic", flag),
    "enableTopicMessageTypeCheck": KeyMapping("check_message_types", flag),
    "enableMixedMessageType": KeyMapping("mixed_topics", flag),
    "useServerSideResetOffset": KeyMapping("server_side_reset", flag),
    "maxMessageSize": _numeric("max_message_bytes"),
    "fileReservedTime": _numeric("retention_hours"),
    "transactionTimeOut": _numeric("transaction_timeout_ms"),
    "transactionCheckInterval": _numeric("transaction_check_interval_ms"),
    "transactionCheckMax": _numeric("transaction_check_max"),
    "registerNameServerPeriod": KeyMapping("register_period_s", _parse_register_period),
    "preferredLeaderId": KeyMapping("preferred_leader"),
    "mappedFileSizeCommitLog": _numeric("ledger.segment_size_bytes"),
    "mapedFileSizeCommitLog": _numeric("ledger.segment_size_bytes"),  # Before 4.8.
}

COMBINED_KEYS: Final[Mapping[str, str]] = {
    "brokerName": "broker_name",
    "brokerIP1": "members",
    "listenPort": "listen",
    "bindAddress": "listen",
    "namesrvAddr": "namesrv",
    "storePathRootDir": "data_dir",
    "storePathCommitLog": "data_dir",
    "enableDLegerCommitLog": "members",
    "dLegerGroup": "broker_name",
    "dLegerPeers": "ledger.peers",
    "dLegerSelfId": "node",
    "brokerId": "node",
    "brokerRole": "members",
    "enableControllerMode": "members",
    "brokerConfigPaths": "groups",
    "aclEnable": "access.mode",
    "authenticationEnabled": "access.mode",
    "authorizationEnabled": "access.mode",
    "metricsExporterType": "metrics.enabled",
    "metricsPromExporterHost": "metrics.listen",
    "metricsPromExporterPort": "metrics.listen",
}

IGNORED_KEYS: Final = (
    ignore_keys(
        "messages older than fileReservedTime are deleted regardless of the time of day "
        "(retention_hours)",
        *("deleteWhen", "delete.+Interval", "deleteFileBatchMax", "maxBatchDeleteFilesNum"),
        *("clean.+", "destroyMapp?edFile.+", "redelete.+"),
    ),
    ignore_keys(
        "use disk_floor_bytes to set how much disk space must stay free",
        *("disk.+", "logicalDisk.+"),
    ),
    ignore_keys(
        "messages are replicated with Raft to a majority of the members listed in dLegerPeers",
        *("brokerIP2", "ha[A-Z].+", "slave.+", "totalReplicas", "(min)?[iI]nSyncReplicas"),
        *("allAck.+", "enableAutoInSync.+", "enableSlave.+", "enableRemoteEscape", "skipPreOnline"),
        *("sync(Flush|Master|Broker|From).+", "maxSlave.+", "offsetCheckInSlave", "asyncLearner"),
        *("duplicationEnable", "enableBatchPush", "forwardTimeout", "brokerElectionPriority"),
        *("brokerHeartbeatInterval", "brokerNotActive.+", "sendHeartbeat.+", "replicasPer.+"),
    ),
    ignore_keys(
        "a broker group elects its own leader and does not use a controller",
        *(".*Controller.*", "controller.+", "checkSyncStateSetPeriod"),
    ),
    ignore_keys(
        "all files are stored in storePathRootDir (data_dir)",
        *("storePath.+", "storeCheckpoint", "abortFile", "readOnlyCommitLogStorePaths"),
    ),
    ignore_keys(
        "one event loop serves all requests; there are no thread pools or queues to size",
        *(
            ".+ThreadPool(Nums|QueueCapacity)",
            ".+PoolQueueCapacity",
            ".+(Thread|Threads|ThreadNum)",
        ),
        *("waitTimeMills.+", "brokerFastFailureEnable", ".+SemaphoreValue", ".+CallbackExecutor"),
        *(".*NettyWorkerGroup.*", "use(ABS|Reentrant)Lock.*", "spinLock.+", "topicQueueLockNum"),
        *(
            "osPageCacheBusy.+",
            "putMessageTimeout",
            "maxAsyncPut.+",
            "server.*Threads",
            "dispatch.+",
        ),
        *("startAcceptSendRequestTimeStamp", ".+ThreadPoolNum", "lockInStrictMode"),
    ),
    ignore_keys(
        "connection buffers and limits are not configurable",
        *("(server|client)(Socket|Channel|Pooled|Close).+", "writeBuffer.+", "useEpoll.+"),
        *("connectTimeoutMillis", "channel.+", "(is)?[sS]canAvailable.+", "socksProxy.+"),
        *("maxReconnect.+", "enableReconnect.+", "enableShutdown.+", "shutdownWait.+"),
        *("transferMsgByHeap", "enableFastChannel.+", "printChannel.+", "enableNetWorkFlow.+"),
        *("useTLS", "maxTransfer.+", "(long|short)Polling.+", "serverLoadBalancerEnable"),
    ),
    ignore_keys(
        "only flushDiskType controls when messages are written to disk (flush)",
        *("flush.+", "commit.+", "transientStorePool.+", "fastFailIfNoBuffer.+", "wake.+"),
        *("warmMapp?edFile.+", "writeWithoutMmap", ".+Swap.+", "enableRunningFlagsInFlush"),
    ),
    ignore_keys(
        "consume queues and indexes are derived from the log and use fixed file sizes",
        *("mapp?(ed|er)FileSize.+", "maxHashSlotNum", "maxIndexNum", "messageIndex.+", "sample.+"),
        *("putMsgIndex.+", "putConsumeQueue.+", ".+ConsumeQueue.*", "combineCQ.+", "searchBcq.+"),
        *("bitMap.+", "maxOffsetMap.+", "travelCq.+", "correctLogic.+", "maxRecovery.+"),
        *("checkCRC.+", ".+PropCRC", "maxChecksumRange", "recover.+", ".*[rR]ocks[dD][bB].*"),
        *("storeType", "memTable.+", "bottomMost.+", ".*[rR]eput.*", "enableAccelerated.+"),
        *("accessMessage.+", "dataReadAhead.+", "defaultQueryMaxNum"),
    ),
    ignore_keys(
        "pop consumption and arbitrary delays need no configuration",
        *("pop.+", "revive.+", ".*Pop[A-Z].*", ".*RetryTopic.*", "enableSkipLong.+", "timer.+"),
        *("append(Ack|Ck).+", "skipWhenCK.+", "disappearTime.+", ".*Schedule.*", "schedule.+"),
        *("delayOffset.+", "recallMessageEnable", "allowRecall.+"),
    ),
    ignore_keys(
        "statistics are always enabled; see dledger admin brokerStatus",
        *("metric.+", "enable.*Metrics", ".*Stats.*", "commercial.+", "enableDetailStat"),
        *("estimateAccumulation",),
    ),
    ignore_keys(
        "users are stored in the replicated log; see dledger access init and dledger access import",
        *("auth.+", "userCache.+", "aclCache.+", "stateful.+", "initAuth.+", "innerClient.+"),
        *("migrateAuth.+",),
    ),
    ignore_keys(
        "only the name servers listed in namesrvAddr are used (namesrv)",
        *("fetchName?[sS]rvAddr.+", "fetchNamesrv.+", "rmqAddressServer.+", "updateNameServer.+"),
    ),
    ignore_keys(
        "set permissions with dledger admin updateTopic or wipeWritePerm instead",
        "brokerPermission",
    ),
    ignore_keys(
        "this feature is either unsupported or needs no configuration",
        *(
            "rocketmqHome",
            "(in)?[bB]rokerContainer",
            "brokerConfigPath",
            "configBlackList",
            "configManagerVersion",
        ),
        *(
            "regionId",
            "reject.+",
            "traceOn",
            "msgTraceTopicName",
            "messageStorePlugIn",
            "isolateLogEnable",
        ),
        *("(cluster|broker)TopicEnable", "compressedRegister", "forceRegister", "registerBroker.+"),
        *("enable(Single|Split).+", "split.+", "compatibleWithOldNameSrv", "highSpeedMode"),
        *("notifyConsumerIds.+", "realTimeNotify.+", "litePull.+", "loadBalancePoll.+"),
        *("defaultMessageRequestMode", "enableBroadcast.+", "broadcastOffset.+", "filter.+"),
        *(
            "enable(CalcFilter|PropertyFilter|Consume).+",
            "enablePropertyFilter",
            "expectConsumer.+",
        ),
        *("max(ErrorRate|Filter|Msgs|Topic|Lmq|Delay).+", "transaction.+", "asyncSendEnable"),
        *("storeReplyMessageEnable", "subscriptionExpired.+", "useStaticSubscription"),
        *(
            "validateSystemTopic.+",
            "enable(Create|Register|Lmq|Multi|Compaction).*",
            "compaction.+",
        ),
        *(
            ".*[cC]old.*",
            "usePID.+",
            "consumerOffset.+",
            "consumerFallbehind.+",
            "disableConsume.+",
        ),
        *("debugLockEnable", "readUnCommitted", "pullBatchMax.+", "autoMessageVersion.+"),
    ),
)


def broker_conf(
    environ: Mapping[str, str], address: Callable[[], str] = own_address
) -> PropertyFormat:
    """Return the file format. `environ` and `address` supply the defaults for this machine."""
    return PropertyFormat(
        name="RocketMQ's broker.conf",
        key_mappings=KEY_MAPPINGS,
        combined=COMBINED_KEYS,
        combine=partial(_combine, environ=environ, address=address),
        ignored_keys=IGNORED_KEYS,
    )


def _combine(
    properties: Properties, *, environ: Mapping[str, str], address: Callable[[], str]
) -> None:
    _reject_unsupported(properties)
    for key in ("aclEnable", "authenticationEnabled", "authorizationEnabled"):
        if properties.read(key, flag, False):
            if (mode := properties.text("access.mode", "enforcing")) != "enforcing":
                raise ValueError(f"{key} = true contradicts access.mode = {mode}; remove one")
            properties.set_value("access.mode", "enforcing", key)
    roles = [key for key in ("brokerId", "brokerRole") if key in properties.entries]
    if roles:
        properties.notes.append(
            f"{', '.join(roles)}: the members of a broker group elect their leader"
        )
    _configure_name_servers(properties, environ)
    _configure_data_directory(properties)
    peers = _parse_peers(properties)
    node = properties.text("dLegerSelfId", "n0") if peers else "n0"
    if peers:
        if node not in peers:
            peer_names = ", ".join(peers)
            raise ValueError(
                f"dLegerSelfId = {node!r} is not in dLegerPeers, which lists {peer_names}"
            )
        properties.set_value("node", node, "dLegerSelfId")
        properties.set_value("ledger.peers", peers, "dLegerPeers")
        properties.set_value("learn_members", len(peers) > 1, "dLegerPeers")
    _configure_group_name(properties, with_peers=bool(peers))
    port = str(properties.read("listenPort", number, LISTEN_PORT))
    host = properties.text("brokerIP1")
    if not host:
        host = peers.get(node, "").rpartition(":")[0]
        if not host or host in LOCAL_HOSTS or host.startswith("127."):
            host = address()
        properties.notes.append(
            f"the broker advertises {host}:{port} to clients and name servers; set brokerIP1 to "
            "use another address"
        )
    properties.set_value("members", {node: f"{host}:{port}"}, "brokerIP1", "listenPort")
    bind_host = properties.text("bindAddress", "0.0.0.0")
    if bind_host == "0.0.0.0":  # In Java, this address includes IPv6.
        bind_host = any_address(host if ":" in host or is_ip(host) else address())
    properties.set_value("listen", f"{bind_host}:{port}", "listenPort")
    _configure_metrics(properties, bind_host)


def _configure_metrics(properties: Properties, bind_host: str) -> None:
    kind = properties.text("metricsExporterType").upper()
    if kind == "DISABLE":
        properties.set_value("metrics.enabled", False, "metricsExporterType")
    elif kind not in ("", "PROM"):
        properties.notes.append("metricsExporterType: metrics are served for Prometheus only")
    keys = ("metricsPromExporterHost", "metricsPromExporterPort")
    if kind == "PROM":
        host = properties.text(keys[0]) or bind_host
        properties.set_value(
            "metrics.listen", f"{host}:{properties.read(keys[1], number, 5557)}", *keys
        )


def _reject_unsupported(properties: Properties) -> None:
    """Raise ValueError if a setting needs a feature that this broker does not have."""
    if properties.read("enableControllerMode", flag, False):
        raise ValueError(
            "enableControllerMode = true: controllers are not supported, because a broker group "
            f"elects its own leader; list the members instead, for example {GROUP_EXAMPLE}"
        )
    if properties.text("brokerConfigPaths"):
        raise ValueError(
            "brokerConfigPaths is not supported; start one process for each file, or list "
            "several groups in a TOML file (groups)"
        )
    if properties.read("enableDLegerCommitLog", flag, False):
        return
    if (
        properties.text("brokerRole").upper() == "SLAVE"
        or properties.read("brokerId", number, 0) > 0
    ):
        raise ValueError(
            "brokerRole = SLAVE: slaves are not supported, because the members of a broker "
            "group replicate to each other; list all members in each member's file, for example "
            f"{GROUP_EXAMPLE}"
        )
    if len(words(properties.text("dLegerPeers"))) > 1:
        raise ValueError(
            "dLegerPeers lists several members, but enableDLegerCommitLog is not true; set it "
            "to true, or remove dLegerPeers to run a single broker"
        )


def _configure_name_servers(properties: Properties, environ: Mapping[str, str]) -> None:
    addresses = words(properties.text("namesrvAddr"))
    if addresses:
        properties.set_value("namesrv", addresses, "namesrvAddr")
    elif NAMESRV_VARIABLE in environ:
        properties.set_value("namesrv", words(environ[NAMESRV_VARIABLE]), NAMESRV_VARIABLE)


def _configure_data_directory(properties: Properties) -> None:
    root = properties.read("storePathRootDir", path, "")
    log = properties.read("storePathCommitLog", path, "")
    if root:
        properties.set_value("data_dir", root, "storePathRootDir")
        if log and not log.startswith(root):
            properties.notes.append(
                "storePathCommitLog: ignored, because all files are stored in "
                f"storePathRootDir, {root}"
            )
    elif log:
        properties.set_value("data_dir", log, "storePathCommitLog")
    directory = Path(root or log)
    if (root or log) and not (directory / "hard-state").exists():
        store_file = next(
            (name for name in ROCKETMQ_STORE_FILES if (directory / name).exists()), None
        )
        if store_file is not None:
            raise ValueError(
                f"{directory} belongs to a RocketMQ broker (found {store_file}), and this broker "
                "cannot read or share it; use an empty directory instead"
            )


def _parse_peers(properties: Properties) -> dict[str, str]:
    """Return the replication address of each member, or an empty dict for a single broker."""
    if not properties.read("enableDLegerCommitLog", flag, False):
        return {}
    for key in ("dLegerPeers", "dLegerSelfId"):
        if not properties.text(key):
            raise ValueError(f"enableDLegerCommitLog requires {key}, for example {GROUP_EXAMPLE}")
    peers: dict[str, str] = {}
    for word in words(properties.text("dLegerPeers")):
        match = _PEER.fullmatch(word)
        if not match or match[1] in peers:
            raise ValueError(
                f"dLegerPeers: invalid or duplicate entry {word!r} (expected name-host:port); a "
                f"valid example is {GROUP_EXAMPLE}"
            )
        peers[match[1]] = match[2]
    return peers


def _configure_group_name(properties: Properties, *, with_peers: bool) -> None:
    name, group = properties.text("brokerName"), properties.text("dLegerGroup")
    if name or (group and with_peers):
        properties.set_value("broker_name", name or group, "brokerName" if name else "dLegerGroup")
    if with_peers and name and group and name != group:
        properties.notes.append(f"dLegerGroup: the broker group is named after brokerName, {name}")
