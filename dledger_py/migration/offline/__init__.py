"""Creates a broker group from the store of a stopped Apache RocketMQ broker.

    sources       chooses one of the given stores (`store_files`, `broker_conf`)
    survey        reads its commit log for the first time (`commit_log`, `conversion`)
    selection     decides which queues are imported, and where each of them starts
    plan          builds the replicated state, without the messages
    copy          reads the commit log again, and writes the members' logs (`target`)
    verification  reads the new logs, and compares them with the survey

`store_import` runs these steps in order. A dry run stops after the plan. `findings` describes
everything that the operator should know.

The import must keep each message's offset and times, which a running broker assigns itself. It
therefore writes the data directories directly, in the form of a trimmed log with a snapshot.
Sending the messages would need a command that sets offsets, which every later release would have to
support, and would be limited to the speed of replication. All members' directories are written, so
that the group has redundancy from the start.

The source is read twice, because a queue's start is known only after the last re-creation of its
topic. Pending messages are appended last, so that they cannot shift a copied offset. The new log
starts beyond the end of Apache's, so an old position never refers to a different message. An
interrupted import starts again, because resuming would need proof that the source is unchanged.

Our offsets are consecutive, so a queue whose offsets skip or repeat in Apache's store is
renumbered.
"""
