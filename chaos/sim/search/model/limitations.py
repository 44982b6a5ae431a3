"""The product's limitations, from which docs/reference/limitations.md is generated.

Invariant: No limitation is a loss or a wrong result that needs only default settings and ordinary
use. Such a fault must be fixed. A test keeps this list from growing.
"""

from enum import Enum
from typing import NamedTuple


class Row(NamedTuple):
    situation: str
    effect: str
    remedy: str


class Limitation(Enum):
    UNCONFIRMED_OUTCOME = Row(
        situation="A consumer dies, or a server or a link fails, before a broker has confirmed the"
        " outcome of a delivery.",
        effect="The message is delivered again, and the lost delivery can count as an attempt. If"
        " the confirmation of a push consumer's failure is lost, the retry is stored twice, unless"
        " the consumer uses the Python client and the leader is the same.",
        remedy="Make handlers idempotent.",
    )
    LEASE_LOST = Row(
        situation="A consumer is frozen or cannot reach its broker group for longer than its"
        " invisible time, or than 60 s with a queue lock.",
        effect="Another consumer receives the message while the first handler is still running,"
        " and can continue with the later messages of its key.",
        remedy="Choose an invisible time above the outages that you expect.",
    )
    LEASE_NOT_RENEWED = Row(
        situation="A job outlasts its invisible time in one of Apache's simple consumers or in"
        " Java's remoting client, which do not renew leases.",
        effect="Another consumer receives the message. The late acknowledgement succeeds, but has"
        " no effect.",
        remedy="Choose an invisible time above the longest job, or extend it in the handler.",
    )
    LEASE_LEFT_BEHIND = Row(
        situation="A consumer dies or is cut off while it has a lease or a queue lock.",
        effect="The message, and in an ordered group its key or queue, waits until the lease has"
        " expired, or for up to 60 s after a lock.",
        remedy="Stop consumers gracefully, and keep the invisible time short.",
    )
    QUEUE_MOVES = Row(
        situation="A push consumer's queue moves to another consumer during an outage, during a job"
        " of more than 10 s, or between the attempts of an ordered message.",
        effect="The new consumer repeats the messages that were not committed when it started,"
        " possibly at the same time, and counts their attempts from the start.",
        remedy="Use a worker or a pop consumer for long jobs.",
    )
    MIXED_KINDS = Row(
        situation="One consumer group has push and pop consumers, ordered and unordered ones, or"
        " clustering and broadcasting ones, as during a deployment that changes the kind.",
        effect="Messages can be repeated: those that pops received before the last commit of the"
        " push consumers, and those after the first message that ordered or fair pops had not"
        " acknowledged. The retry of an unordered consumer does not block its key, and an ordered"
        " consumer counts its attempts from the start. A push"
        " consumer's commits are ignored during an ordered lease, so its messages count as"
        " unconsumed until its next commit. A reset or a purge that the clustering consumers have"
        " not applied moves the broadcasting ones when the last of them leaves.",
        remedy="Let the old consumers finish and stop before the new kind starts. Give"
        " broadcasting consumers their own group.",
    )
    MIXED_SUBSCRIPTIONS = Row(
        situation="The consumers of one group have different filters, or its push consumers have"
        " only some topics in common.",
        effect="A queue waits at a message for another filter, or while it is assigned to a"
        " consumer without its topic. A push consumer's retry waits behind that of another topic.",
        remedy="Finish the deployment, or give each subscription its own group.",
    )
    FILTER_UNKNOWN = Row(
        situation="The consumers of one group start to have different filters during an outage,"
        " so that a broker group knows only some of them.",
        effect="That broker group skips the messages that only an unknown filter accepts.",
        remedy="Do not start a deployment that changes a filter during an outage. Reset the"
        " group's offsets to receive the skipped messages.",
    )
    RESEND_BESIDE_A_LOCK = Row(
        situation="A dead letter is resent to a group with ordered push consumers, whose locks each"
        " cover only one queue.",
        effect="It can run beside another message with the same key.",
        remedy="Resend it to its topic with `--to`, or use ordered pop consumers.",
    )
    RETRY_SURVIVES_A_PURGE = Row(
        situation="A queue is purged while a push consumer handles one of its messages, or its"
        " group has push retries and reads several topics.",
        effect="The running message is retried if it fails. The due retries remain, because those"
        " of all topics share one queue.",
        remedy="Stop the consumers first. The command says how to skip the remaining retries.",
    )
    CONSUMER_UNKNOWN = Row(
        situation="`unsubscribeGroup` or `deleteSubGroup -r true` runs within 30 s of a leader"
        " change, before the new leader has heard from a running push consumer.",
        effect="The command is not refused, and the consumer continues. What it has handled counts"
        " as unconsumed until its next commit in that queue, and is repeated if it restarts first.",
        remedy="Stop the consumers, and repeat the command.",
    )
    FIRST_TICKS = Row(
        situation="A new periodic job's first workers start while its broker group is down.",
        effect="Each worker catches up from its own start, so the first ticks can run out of"
        " order. If all those workers stop before the outage ends, the job has not started.",
        remedy="Deploy a new job to a healthy cluster, or keep its first worker running.",
    )
    TICK_FORGOTTEN = Row(
        situation="A periodic job's timer is handled more than 50 minutes late, and its tick has"
        " meanwhile run and left the job's topic.",
        effect="The tick runs again.",
        remedy="Keep the topic's retention longer than the job's period.",
    )
    BROKER_GROUP_DOWN = Row(
        situation="A broker group has no majority, or a producer cannot reach it.",
        effect="Sends whose message group, idempotency key or transaction belongs to that broker"
        " group wait, and fail after their timeout. So do all sends if no other has the topic.",
        remedy="Repeat the send with an idempotency key, or choose a longer timeout.",
    )
    SEND_REPEATED = Row(
        situation="A send is repeated in another broker group, or after its first copy has left the"
        " log. Only a send without a message group and an idempotency key changes its broker group,"
        " unless the topic's queues have changed in between.",
        effect="The message is stored twice. A purge or a recall can miss one of the copies.",
        remedy="Send with an idempotency key, and make handlers idempotent.",
    )
    STALE_ROUTE = Row(
        situation="A topic has other queues than a running client knows. It has gained queues or"
        " was re-created, or a send has created it during an outage in which the name server and"
        " the creating broker group knew different broker groups.",
        effect="Messages in new queues wait for up to 50 s. After a creation, producers use the"
        " wrong list for up to 30 s, so one key's messages can be stored in two queues.",
        remedy="Create an ordered topic before its producers start, and change its queues with"
        " `resizeTopic`.",
    )
    READ_AFTER_A_RESIZE = Row(
        situation="A consumer group subscribes or is reset after a topic was resized or one of its"
        " broker groups was retired.",
        effect="The finished messages from before the change are not ordered with the later ones."
        " Those in queues that have left the topic are not delivered.",
        remedy="Subscribe or replay before the change. To read hidden queues, add them again or"
        " repeat `retireBrokerGroup`, and reset the group's offsets.",
    )
    RESEND_WITHOUT_A_TOPIC = Row(
        situation="A dead letter is resent after its original topic or its consumer group's retry"
        " topic was deleted, or while its broker group is closed or retiring.",
        effect="The resend is refused if no broker group can accept it. If another one than that of"
        " its key accepts it, it can run beside that key's newer messages.",
        remedy="Reopen the broker group first, or resend the dead letter to a topic with `--to`.",
    )
    COUNT_AFTER_AN_OUTAGE = Row(
        situation="A broker group gets a topic while it is cut off from the other broker groups.",
        effect="A consumer group's counts omit its messages until it has heard of that group from"
        " a consumer or another broker group. If it fails before that, commands on the topic do not"
        " name it as missing.",
        remedy="Repeat the command when `dledger health` reports a healthy cluster.",
    )
    REMOVAL_AFTER_A_LOST_DISK = Row(
        situation="A member is removed within a second of another member's loss of its disk, while"
        " the leader still counts that one as reachable.",
        effect="The broker group can be left without a majority, and then stops accepting writes.",
        remedy="Replace a member that has lost its disk before you remove another. Afterwards,"
        " only `dledger log rescue` helps.",
    )
