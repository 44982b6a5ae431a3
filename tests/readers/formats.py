"""A sample of each file that people write or edit, and the product's function that reads it."""

import json
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

from attrs import frozen

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin.access import plain_acl
from dledger_py.admin.definitions import definition_files
from dledger_py.admin.sites.export_files import read_export
from dledger_py.archive.settings import ArchiveSettings, read_credentials
from dledger_py.broker.settings.apache import broker_conf
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.cli.log.rescue_reports import read_report
from dledger_py.cli.options import selection
from dledger_py.client.credentials import Credentials
from dledger_py.cluster.state import read_state
from dledger_py.migration.metadata.reader import read_metadata
from dledger_py.migration.offline.broker_conf import read_broker_conf
from dledger_py.namesrv.apache_settings import NAMESRV_CONF
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.namesrv.kv import KvTable
from dledger_py.readers.text_files import read_text
from dledger_py.runtime.settings import load_with_origins

SECRET = "hunter2-0123456789abcdefghijklmnopqrstuvwxyz"


@frozen
class Format:
    file_name: str
    sample: str
    read: Callable[[Path], object]


def _json(**document):
    return json.dumps(document, indent=2) + "\n"


def _broker_settings(path):
    other_format = broker_conf({}, address=lambda: "192.168.1.5")
    return load_with_origins(BrokerConfig, path, {}, other_format=other_format).config


def _name_server_settings(path):
    return load_with_origins(NamesrvConfig, path, {}, other_format=NAMESRV_CONF).config


def _saved_url(path):
    with patch.object(selection, "saved_path", return_value=path):
        saved = selection._saved()
    return saved and saved.cluster


def _read_offsets(path):
    config = path.parent / "config"
    config.mkdir(exist_ok=True)
    (config / "topics.json").write_text(_json(topicConfigTable={"Orders": {}}))
    (config / "consumerOffset.json").write_bytes(path.read_bytes())
    return read_metadata(path.parent).offsets


_BROKER_CONF = """\
# The first broker group
brokerClusterName=Shop
brokerName=broker-b
namesrvAddr=10.0.0.1:9876
fileReservedTime=48
"""
_SERVER = {
    "name": "namesrv",
    "address": "127.0.0.1:1",
    "peer_address": None,
    "log_path": "log",
    "process": None,
}
_EXPORTED = {
    "brokerName": "broker-b",
    "topic": "Orders",
    "queueId": 0,
    "bornTimestamp": 1_800_000_000_000,
    "properties": {"TAGS": "Größe"},
    "bodyBase64": "eA==",
}
_RESCUED_LOG = {
    "directory": "/data/n0",
    "cluster": "Shop",
    "group": "broker-b",
    "member": "n0",
    "lastIndex": 7,
    "committed": 5,
    "members": ["n0", "n1"],
    "terms": [[1, 1]],
}

FORMATS = {
    "definitions": Format(
        "definitions.json",
        _json(
            topicConfigTable={
                "Orders": {"readQueueNums": 8, "order": True, "attributes": {"reserve.time": "72"}}
            },
            userQuotaTable={"shop": {"sendMessagesPerSecond": 5000}},
        ),
        lambda path: definition_files.from_text(read_text(path)),
    ),
    "settings": Format(
        "broker.toml",
        '# The shop\nbroker_name = "broker-b"\nnamesrv = ["10.0.0.1:9876"]\nretention_hours = 48\n'
        "auto_create_topics = false\n",
        _broker_settings,
    ),
    "broker.conf as settings": Format("broker.conf", _BROKER_CONF, _broker_settings),
    "broker.conf for an import": Format("broker.conf", _BROKER_CONF, read_broker_conf),
    "namesrv.properties": Format(
        "namesrv.properties", "listenPort=9877\nbindAddress=127.0.0.1\n", _name_server_settings
    ),
    "plain_acl": Format(
        "plain_acl.yml",
        f"accounts:\n  - accessKey: shop\n    secretKey: {SECRET}\n    admin: false\n"
        "    topicPerms:\n      - Orders=PUB\n",
        lambda path: plain_acl.read(path).accounts,
    ),
    "credentials": Format(
        "shop.toml", f'access_key = "shop"\nsecret_key = "{SECRET}"\n', Credentials.read
    ),
    "cluster key": Format("cluster.key", f"{SECRET}\n{SECRET}2\n", ClusterKeys.read),
    "secret file": Format(
        "cluster.secret",
        f"# The shop\nmachines mq1 mq2\n{SECRET}\nretired {SECRET}2\nauthority {SECRET}3\n",
        ClusterKeys.read,
    ),
    "saved URL": Format("namesrv", f"dledger://shop:{SECRET}@mq1:9876\n", _saved_url),
    "site export": Format(
        "export.jsonl",
        json.dumps(_EXPORTED, ensure_ascii=False) + '\n{"exportVersion": 1, "site": "main"}\n',
        lambda path: [value for _line, value in read_export(path)],
    ),
    "rescue report": Format("report.json", _json(reach=[_RESCUED_LOG]), read_report),
    "bucket credentials": Format(
        "bucket.ini",
        f"[default]\naws_access_key_id = shop\naws_secret_access_key = {SECRET}\n",
        lambda path: read_credentials(
            ArchiveSettings(bucket="shop", credentials_file=str(path)), {}
        ),
    ),
    "cluster.json": Format(
        "cluster.json",
        _json(
            version=1,
            keeper={"pid": 1, "start_ticks": 2, "boot": "b"},
            cluster_name="Shop",
            broker_name="broker-b",
            servers=[_SERVER],
        ),
        lambda path: read_state(path.parent),
    ),
    "Apache's metadata": Format(
        "consumerOffset.json", _json(offsetTable={"Orders@billing": {"0": 5000}}), _read_offsets
    ),
    "kvConfig.json": Format(
        "kvConfig.json",
        _json(configTable={"ORDER_TOPIC_CONFIG": {"Orders": "broker-b:8"}}),
        lambda path: KvTable.from_text(read_text(path)).to_text(),
    ),
}


def read_as(file_format, data, folder):
    """Save the bytes as a file that only its owner can access, and read it."""
    path = folder / file_format.file_name
    path.touch(0o600)
    path.write_bytes(data)
    return file_format.read(path)
