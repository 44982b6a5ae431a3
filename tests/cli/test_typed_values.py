"""Tests that commands read values as they were meant, and print what they understood."""

import json
import time
from functools import partial

import pytest
import trio

from dledger_py.admin import Admin
from dledger_py.client.sync import connect
from dledger_py.embedded import Options, ThreadedCluster
from tests.placement import create_in_one_group


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(Options(nodes=1)) as cluster:
        yield cluster


def test_a_misspelt_topic_is_reported_as_new_and_the_similar_topic_is_named(run):
    run("admin updateTopic -t Orders")

    preview = json.loads(run("admin updateTopic -t Ordres --dry-run --json").out)
    created = run("admin updateTopic -t Ordres --retention 30D --force")
    updated = run("admin updateTopic -t Ordres --retention 90m -a '+quota.bytes.per.second=10 MB'")

    assert (True, "Orders") == (preview["created"], preview["similarTopic"])
    assert "Created the new topic Ordres: retention = 30d." in created.out
    assert "did you mean 'Orders'?" in created.err
    assert "Ordres: retention = 2h; quota.bytes.per.second = 10000000 (10 MB)." in updated.out
    assert "did you mean" not in updated.err
    assert "2h" in run("admin topicRetention -t Ordres").out


PRIORITY = {"message.type": "PRIORITY"}


@pytest.mark.parametrize(
    "arguments, queues, attributes",
    [
        ({"queues": 2}, 2, {}),
        ({"fifo": True, "queues": 5}, 5, {"message.type": "FIFO"}),
        ({"priority_levels": 3}, 3, PRIORITY),
        ({"priority_levels": 3, "lowest_priority": -1}, 3, PRIORITY | {"priority.lowest": "-1"}),
        (
            {"lite": True, "attributes": "+lite.topic.expiration=60"},
            8,
            {"message.type": "LITE", "lite.topic.expiration": "60"},
        ),
    ],
)
def test_plain_options_create_the_same_topic_with_the_command_and_with_admin(
    run, cluster, arguments, queues, attributes
):
    admin, topic = Admin(cluster.address, 30), "-".join(arguments)
    options = " ".join(
        "--" + name.replace("_", "-") + ("" if value is True else f" {value}")
        for name, value in arguments.items()
    )

    run(f"admin updateTopic -t command-{topic} {options}")
    broker, *_ = trio.run(partial(admin.update_topic, f"method-{topic}", **arguments))

    for name in (f"command-{topic}", f"method-{topic}"):
        config = trio.run(admin.topic_config, broker, name)
        assert (queues, queues) == (config.read_queue_nums, config.write_queue_nums)
        assert attributes == config.attributes


@pytest.mark.parametrize(
    "options, refusal",
    [
        ("--fifo --priority-levels 3", "--fifo and --priority-levels cannot be used together"),
        ("--fifo --lite", "--fifo and --lite cannot be used together, because both set the topic"),
        ("--queues 4 --priority-levels 3", "because both set the number of queues"),
        ("--queues 4 -r 4", "--queues and -r cannot"),
        ("--priority-levels 3 -w 4", "--priority-levels and -w cannot"),
        ("--fifo -a -message.type", "--fifo and the attribute message.type cannot"),
        ("--lowest-priority 0", "--lowest-priority requires --priority-levels"),
    ],
)
def test_contradictory_topic_options_are_refused(run, options, refusal):
    assert refusal in run(f"admin updateTopic -t Never {options}", code=2).err


@pytest.mark.parametrize(
    "arguments, refusal",
    [
        ({"queues": 4, "read_queues": 4}, "queues and read_queues cannot be used together"),
        ({"priority_levels": 0}, "priority_levels must be an integer from 1 to 65536, got 0"),
    ],
)
def test_admin_refuses_contradictory_topic_arguments(cluster, arguments, refusal):
    with pytest.raises(ValueError, match=refusal):
        trio.run(partial(Admin(cluster.address, 30).update_topic, "Never", **arguments))


def test_a_consumer_groups_settings_are_printed_as_they_were_understood(run):
    run("admin updateSubGroup -g payments")
    options = "-r 5k -p '10s, 1m' --attributes +quota.bytes.per.second=10MB"

    result = run(f"admin updateSubGroup -g paymnets {options} --force")

    assert (
        "Created the new consumer group paymnets: retryMaxTimes = 5000; groupRetryPolicy = "
        "10s, 1m; quota.bytes.per.second = 10000000 (10 MB)."
    ) in result.out
    assert "did you mean 'payments'?" in result.err
    assert "RocketMQ name" in run("admin updateBrokerConfig -k retention_bytes -v 1", code=1).err
    assert "2 (2h)" in run("admin updateTopic -t Short -a +reserve.time=90m").out


def test_a_quota_and_a_setting_are_printed_as_they_were_understood(run):
    run("admin updateTopic -t Clicks")

    quota = run("admin quota set -t Clicks --messages 5k --bytes '10 MB'")
    setting = run("admin updateBrokerConfig -k retentionBytes -v '10 GB'")

    assert "Messages: 5000/s. Bytes: 10 MB/s." in quota.out
    assert " 10 MB " in run("admin quota list").out
    assert "retentionBytes is now 10000000000 (10 GB)." in setting.out
    assert "10000000000" in run("admin getBrokerConfig").out


@pytest.mark.parametrize(
    "line",
    [
        "admin quota set -t Clicks --bytes 5.000",
        "admin quota set -t Clicks --messages 5,000",
        "admin updateTopic -t Clicks -a +quota.messages.per.second=5,000",
        "admin updateBrokerConfig -k maxMessageSize -v 5.000",
        "admin updateSubGroup -g g --attributes +quota.messages.per.second=5,000",
        "consume Clicks -c 5.000",
    ],
)
def test_an_ambiguous_number_is_a_usage_error(run, line):
    assert "can separate thousands or decimals" in run(line, code=2).err


@pytest.fixture
def create_topic(cluster):
    """Create topics in one broker group. They are deleted again, or an import would spread them."""
    topics = []

    def create(topic, *arguments):
        topics.append(topic)
        trio.run(create_in_one_group, cluster.address, topic, *arguments)

    yield create
    for topic in topics:
        trio.run(partial(Admin(cluster.address, 30).delete_topic, topic, force=True))


def moves(run, line):
    rows = json.loads(run(f"admin {line} --dry-run --json").out)
    return [(row["currentOffset"], row["offset"], row["repeated"], row["skipped"]) for row in rows]


def check_previews(run, cases):
    """Check each preview, that it changes nothing, and that the reset then agrees with it."""
    for line, expected in cases:
        assert [expected] == moves(run, line) == moves(run, line), line
        (row,) = json.loads(run(f"admin {line} --json --force").out)
        assert expected[1] in (None, row["offset"]), line


def test_a_dry_run_predicts_a_reset_and_changes_nothing(run, cluster, create_topic):
    create_topic("Bills")
    for group in ("billing", "audit"):
        run(f"admin updateSubGroup -g {group}")
    for body in "abc":
        run(f"send Bills {body}")
    with connect(cluster.address) as client:
        first = client.min_offset("Bills", 0)
    second, end = first + 1, first + 3
    reset, in_an_hour_s = "resetOffsetByTime -g billing -t Bills", int(time.time()) + 3600
    in_two_days = time.strftime("%Y%m%d", time.localtime(time.time() + 2 * 86_400))

    check_previews(
        run,
        [
            ("skipAccumulatedMessage -g billing -t Bills", (first, end, 0, 3)),
            (f"{reset} -s 0", (end, first, 3, 0)),
            (f"{reset} -s {in_an_hour_s}", (first, end, 0, 3)),
            (f"{reset} -q 0 -o {second}", (end, second, 2, 0)),
            (f"{reset} -q 0 -o {end + 1}", (second, end, 0, 2)),
            (f"{reset} -q 0 -o {second}", (end, second, 2, 0)),
        ],
    )

    assert [(first, second, 0, 1)] == moves(run, "cloneGroupOffset -s billing -d audit -t Bills")
    assert [(first, end, 0, 3)] == moves(run, "skipAccumulatedMessage -g audit -t Bills")
    assert "to 2026-12-27 " in run(f"admin {reset} -s 2026-12-27T12:00:00Z").err
    refusal = run(f"admin {reset} -q 0 -o {first + 9} --dry-run", code=1).err
    assert f"not in consume queue range [{first}-{end}]" in refusal
    assert "invalid queue id 7" in run(f"admin {reset} -q 7 -s 0 --dry-run", code=1).err
    assert "[]" == run(f"admin printMsg -t Bills -b {in_two_days} --json").out.strip()
    assert "" == run(f"consume Bills --from {in_an_hour_s} --stored").out


def test_a_dry_run_covers_lite_groups(run, create_topic):
    create_topic("Sessions", 8, "+message.type=LITE")
    run("admin updateSubGroup -g chat --attributes +lite.bind.topic=Sessions")
    for name in "aab":
        run(f"send Sessions hello --lite-topic {name}")
    reset = "resetOffsetByTime -g chat -t Sessions"

    check_previews(
        run,
        [
            ("skipAccumulatedMessage -g chat -t Sessions", (0, 3, 0, 3)),
            (f"{reset} -l a -o 1", (2, 1, 1, 0)),
            (f"{reset} -l a -s 0", (1, 0, 1, 0)),
            (f"{reset} -l a -s -1", (0, 2, 0, 2)),
            (f"{reset} -s '1h ago'", (3, 0, 3, 0)),
        ],
    )

    assert "does not exist" in run(f"admin {reset} -l z -s 0 --dry-run", code=1).err


def test_a_dry_run_rejects_a_topic_that_the_broker_would_reject(run):
    for options, cause in [("-t a.b", "invalid topic name"), ("-t New -a +typo=1", "'typo'")]:
        assert cause in run(f"admin updateTopic {options} --dry-run", code=1).err


@pytest.mark.parametrize("name", ["x.toml", "x.YAML"])
def test_a_file_name_that_suggests_another_format_is_reported(run, tmp_path, name):
    file, expected = tmp_path / name, "definitions are always JSON"

    assert expected in run(f"export {file}").err
    assert expected not in run(f"export {tmp_path / 'x.json'}").err
    assert "already exist" in run(f"import {file}").out

    file.write_text("[topicConfigTable.Orders]\nreadQueueNums = 4\n")
    assert expected in run(f"import {file}", code=2).err
