"""The `dledger` commands that stories draw, and the reasons for leaving others out."""


def _with_and_without_force(line: str) -> tuple[str, str]:
    """Without --force, the command must either refuse or leave all unfinished work intact."""
    return f"{line} --force", line


COMMANDS: dict[str, tuple[str, ...]] = {
    "offsets": (
        "admin resetOffsetByTime -g {group} -t {topic} -s 0",
        *_with_and_without_force("admin resetOffsetByTime -g {group} -t {topic} -s @{past}"),
        "admin resetOffsetByTime -g {group} -t {topic} -s 0 -b {broker}",
        *_with_and_without_force("admin skipAccumulatedMessage -g {group} -t {topic}"),
        *_with_and_without_force("admin cloneGroupOffset -s {other_group} -d {group} -t {topic}"),
    ),
    "purges": (
        *_with_and_without_force("admin purgeQueue -g {group} -t {topic}"),
        "admin purgeQueue -g {group} -t {topic} --scheduled --force",
    ),
    "jobs": (
        "admin runJob -g {group} -i RETRYING",
        "admin runJob -g {group} -i SCHEDULED",
        "admin cancelJob -g {group} -i RETRYING",
        "admin cancelJob -g {group} -i SCHEDULED",
    ),
    "dead letters": (
        "admin resendDeadLetters -g {group} --all{resend_to}",
        "admin resendDeadLetters -g {group} --all{resend_to}",
        "admin resendDeadLetters -g {group} -i DEAD{resend_to}",
        "admin discardDeadLetters -g {group} -i DEAD",
        "admin discardDeadLetters -g {group} --all --force",
    ),
    "departures": (
        *_with_and_without_force("admin deleteSubGroup -g {group}"),
        *_with_and_without_force("admin deleteSubGroup -g {group} -r true"),
        *_with_and_without_force("admin unsubscribeGroup -g {group} -t {topic}"),
    ),
    "settings": (
        "admin updateSubGroup -g {group} -r {small}",
        "admin updateSubGroup -g {group} -r {small} -b {broker}",
        "admin updateSubGroup -g {group} -s {boolean}",
        "admin repairDefinitions --force",
    ),
    "deletions": (
        *_with_and_without_force("admin deleteTopic -t {topic}"),
        "admin updateTopic -t {topic} -w 2 -r 4{attributes} --force",
    ),
    "topics": (
        *_with_and_without_force("admin updateTopic -t {topic} -w {small} -r 4{attributes}"),
        *_with_and_without_force(
            "admin updateTopic -t {topic} -w {small} -r {small} -b {broker}{attributes}"
        ),
        "admin updateTopic -t {topic} -o true{attributes} --force",
        *_with_and_without_force("admin updateTopicPerm -t {topic} -p {perm} -b {broker}"),
    ),
    "placement": (
        *_with_and_without_force("admin spreadTopics --all"),
        "admin spreadTopics --all -b {broker} --force",
        *_with_and_without_force("admin deleteTopic -t {topic}"),
        "admin updateTopic -t {topic} -w 2 -r 2 -b {broker}{attributes} --force",
        "admin removeBrokerGroup -b {broker} --force",
    ),
    "imports": (
        "export FILE",
        "import FILE --force",
        *_with_and_without_force("import {definitions}"),
    ),
    "resizes": (
        "admin resizeTopic -t {topic} -w {small} --timeout 10s {waiting}",
        "admin resizeTopic -t {topic} -w 1 --timeout 10s {waiting}",
        "admin resizeTopic -t {topic} --add {broker} --timeout 10s {waiting}",
        "admin resizeTopic -t {topic} --remove {broker} --timeout 10s {waiting}",
        "admin resizeTopic -t {topic} --abort --timeout 10s {waiting}",
    ),
    "closures": ("admin wipeWritePerm -b {broker}", "admin addWritePerm -b {broker}"),
    "retirements": (
        "admin retireBrokerGroup -b {broker} {waiting} --force",
        *_with_and_without_force("admin retireBrokerGroup -b {broker} {waiting}"),
        "admin retireBrokerGroup -b {broker} --remove {waiting}",
        *_with_and_without_force("admin retireBrokerGroup -b {broker} --reopen"),
        "admin spreadTopics -t {topic} -b {broker} --force",
    ),
    "members": (
        "admin transferLeader -t {node} -b {broker}",
        "admin addMember -m {node} -a {peer_address} -b {broker}",
        "admin addMember -m {node} -a {peer_address} -b {broker} --learner",
        "admin removeMember -m {node} -b {broker}",
        "admin replaceMember -m {node} -b {broker}",
        "admin replaceMember -m {node} -b {broker} --force",
    ),
    "machines": (
        "machine add {address}",
        "machine replace {other_node} {address}",
        "machine remove {node}",
        "machine balance",
        "machine cancel",
    ),
    "sites": (
        "site switch {site}",
        "site switch {site} -b {broker}",
        "site promote {site} --accept-data-loss --force",
        "site rejoin {site} --accept-data-loss",
    ),
}
"""The commands by theme. A story draws a few themes."""

QUERIES = (
    "admin consumerProgress -g {group}",
    "admin consumerProgress -g {group}",
    "admin jobs retrying -g {group}",
    "admin jobs scheduled -g {group}",
    "admin printMsg -t {topic}",
    "admin locateMessage {message}",
    "admin purgeQueue -g {group} -t {topic} --scheduled --dry-run",
)
"""The commands that change nothing, but whose claims the model checks."""

OCCASIONS = {
    "admin removeBrokerGroup": "{broker}",
    "admin removeMember": "{broker}/{node}",
    "admin replaceMember": "{broker}/{node}",
    "machine remove": "{node}",
    "machine replace": "{other_node}",
    "site promote": "{other_site}",
}
"""The servers whose failure is the usual reason for a command."""

WITHOUT_DRY_RUN = {
    *("updateSubGroup", "export", "wipeWritePerm", "addWritePerm"),
    *("transferLeader", "addMember", "removeMember", "replaceMember", "switch", "rejoin"),
}


NOT_DRAWN: dict[str, str] = {
    "access": "`actions/access.py` adds users and rotates secrets. No story changes a policy.",
    "admin giveUpChunk": "The cluster simulator gives up chunks, and no story loses one.",
    "admin quota": "The cluster simulator changes quotas, which only delay requests.",
    "admin discardTransactions": "No transaction expires, because its producer keeps running.",
    "admin expiredTransactions": "No transaction expires, because its producer keeps running.",
    "admin resumeTransaction": "No transaction expires, because its producer keeps running.",
    "admin sendMessage": "It calls the client's `send`, like the producers.",
    "admin updateBrokerConfig": "The cluster simulator changes settings.",
    "consume": "It is a push consumer.",
    "log backup": "`BackUp` calls its function, because the command needs a real disk.",
    "log rescue": "The cluster simulator rescues broker groups.",
    "log restore": "`Restore` calls its function, because the command needs a real disk.",
    "machine init": "It only writes a file.",
    "machine setup": "It needs systemd. The chaos scenario `first-year` runs it.",
    "machine backup": "It repeats `log backup` for each broker group.",
    "machine restore": "It repeats `log restore` for each broker group.",
    "migrate": "It needs Apache's brokers.",
    "send": "It calls the client's `send`, like the producers.",
    "site resend": "It needs a second cluster's export, and then calls the client's `send`.",
}
"""Why no story has these commands, or groups of commands, although they change a cluster."""
