"""Creates a broker group from the store of a stopped Apache RocketMQ broker.

    sources       chooses one of the given stores (`store_files`, `broker_conf`)
    survey        reads its commit log for the first time (`commit_log`, `conversion`)
    selection     decides which queues are imported, and where each of them starts
    plan          builds the replicated state, without the messages
    copy          reads the commit log again, and writes the members' logs (`target`)
    verification  reads the new logs, and compares them with the survey

`store_import` runs these steps in order. A dry run stops after the plan. `findings` describes
everything that the operator should know.

See also: docs/decisions/offline-import.md.
"""
