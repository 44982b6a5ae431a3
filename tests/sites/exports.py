"""Loses messages at one site, and reads and writes export files."""

import json
import time
from contextlib import asynccontextmanager

from dledger_py.admin.sites.export_files import read_export
from dledger_py.remoting.commands.transactions import EndTransaction
from dledger_py.remoting.wire import message as records
from dledger_py.remoting.wire import properties as props
from dledger_py.storage import Identity, RealFiles, recover
from dledger_py.terms import first_term_of
from tests.broker.running_brokers import pull, send
from tests.sites.two_sites import TOPIC

HALF = {"TRAN_MSG": "true", "PGROUP": "pg"}
LINE = {
    "brokerName": "broker-a",
    "topic": TOPIC,
    "queueId": 0,
    "bornTimestamp": int(time.time() * 1000),
    "properties": {},
    "bodyBase64": "eA==",
}
END = {"exportVersion": 1, "site": "main"}


@asynccontextmanager
async def only_at(sites, old="n0", new="n1", *, unapplied=False):
    """Yield a connection to `old` while `new` is down. Then promote `new`, and restart `old`."""
    await sites.send(b"shared")
    await sites.wait_replicated()
    await sites.stop(new)
    config, commit = sites.context(old).config, sites.context(old).ledger.applied_index
    async with sites.dial(old) as connection:
        yield connection
    await sites.stop(old)
    await sites.start(new)
    await sites.wait_state("standby", new)
    await sites.promote("west" if new in sites.west else "main")
    if unapplied:  # The member crashed before it saved its commit index.
        identity = Identity(cluster=config.cluster_id, group=config.broker_name, member=old)
        for snapshot in config.data_dir.glob("snapshots/*"):
            snapshot.unlink()
        stopped = recover(RealFiles(), str(config.data_dir), identity)
        stopped.hard_state_file.save(first_term_of(1), None, commit)
        stopped.close()
    await sites.start(old)
    await sites.wait_state("superseded", old)
    assert not unapplied or sites.context(old).ledger.applied_index == commit


async def put(connection, body, properties, topic=TOPIC, **fields):
    text = props.encode({"UNIQ_KEY": body.hex(), **properties})
    return (await send(connection, topic, body, properties=text, **fields)).header


async def end(connection, half, verdict):
    request = EndTransaction(
        producer_group="pg",
        tran_state_table_offset=half.queue_offset,
        commit_log_offset=records.parse_offset_message_id(half.msg_id)[2],
        commit_or_rollback=verdict,
    )
    await connection.call(request)


def exported(file):
    return [message for _, message in read_export(file)][:-1]


def write(file, *lines):
    file.write_text("".join(f"{json.dumps(line)}\n" for line in lines))


async def contents(connection, topic, queue_id):
    reply = await pull(connection, topic, 0, queue_id=queue_id)
    if not reply.body:  # A promotion leaves a gap.
        reply = await pull(connection, topic, reply.header.next_begin_offset, queue_id=queue_id)
    return [
        (r.body, r.flag, r.sys_flag, r.born_timestamp_ms, props.decode(r.properties))
        for r in records.decode_records(reply.body)
    ]
