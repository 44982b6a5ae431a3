"""Tests of parsing definitions files, and of errors that give the line and a remedy."""

import json

import pytest

from dledger_py.admin.definitions.definition_files import PROBLEMS_MAX, DefinitionsError, from_text


def topic(members):
    return f'{{"topicConfigTable": {{\n"Refunds": {{\n{members}\n}}}}}}'


def group(members):
    return f'{{"subscriptionGroupTable": {{\n"billing": {{\n{members}\n}}}}}}'


@pytest.mark.parametrize(
    "text, complaint",
    [
        (
            topic('"topicName": "Invoices"'),
            "line 3: topic 'Refunds' has a different topicName, 'Invoices'",
        ),
        (topic('"topicName": "refunds"'), "has a different topicName, 'refunds'"),
        (
            group('"groupName": "shipping"'),
            "line 3: group 'billing' has a different groupName, 'shipping'",
        ),
        (topic('"readQueueNum": 2'), "line 3: .* 'readQueueNum'; did you mean 'readQueueNums'"),
        (topic('"read_queue_nums": 2'), "did you mean 'readQueueNums'"),
        (topic('"PERM": null'), "did you mean 'perm'"),
        (topic('"readQueueNums": null'), "line 3: .* readQueueNums is null; expected an integer"),
        (group('"retryMaxTimes": null'), "retryMaxTimes is null; expected an integer"),
        (
            topic('"retryMaxTimes": 2'),
            "unknown key 'retryMaxTimes'; the valid keys are attributes, ",
        ),
        (group('"retryMaxTime": 2'), "did you mean 'retryMaxTimes'"),
        (group('"groupRetryPolicy": {"typ": "EXPONENTIAL"}'), "did you mean 'type'"),
        (group('"groupRetryPolicy": {"exponentialRetryPolicy": {"inital": 1}}'), "mean 'initial'"),
        ('{"topicConfigTabel": {}}', "line 1: the file .* did you mean 'topicConfigTable'"),
        (
            topic('"perm": 6,\n"perm": 4'),
            r"line 4: duplicate key 'perm' \(first defined on line 3\)",
        ),
        (topic('},\n"Refunds": {'), r"line 4: duplicate key 'Refunds' \(first defined on line 2\)"),
        (group('"consumeEnable": "yes"'), 'consumeEnable is "yes"; expected true or false'),
        (group('"consumeEnable": 1'), "consumeEnable is 1; expected true or false"),
        (topic('"readQueueNums": true'), "line 3: .*readQueueNums is true; expected an integer"),
        (topic('"readQueueNums": 2.5'), "'2.5' is not a whole number"),
        (topic('"readQueueNums": 1.000'), "line 3: .*'1.000' is ambiguous"),
        (topic('"readQueueNums": 1,000,'), "write the number without a comma"),
        (topic('"readQueueNums": 1,500'), "write the number without a comma"),
        (group('"groupRetryPolicy": {"next": [5,000]}'), "line 3, .*number without a comma"),
        (
            topic('"attributes": {"quota.messages.per.second": "5,000"}'),
            "line 3: .*write 5000 or 5$",
        ),
        (topic('"attributes": {"quota.bytes.per.second": 5.000}'), "'5.000' is ambiguous"),
        (topic('"attributes": {"reserve.time": "6m"}'), "less than an hour"),
        (topic('"attributes": {"message.type": "FIFO,+a=b"}'), "text without commas"),
        (topic('"attributes": "+message.type=FIFO"'), "attributes is .*; expected an object"),
        (topic('"attributes": {"message.type": ["FIFO"]}'), "message.type is a list; "),
        (topic('"topicFilterType": "\\ud800"'), "expected printable text in quotes"),
        ('{"topicConfigTable": {"Refunds": 8}}', "topic 'Refunds' is 8; expected an object"),
        ('{"topicConfigTable": [{}]}', "is a list; expected an object with one key per topic"),
        (topic('"perm": 6\n"order": true'), "line 4, column 1: .*a comma is missing"),
        (topic("'perm': 6"), "line 3, column 1: .*only straight double quotes"),
        (topic('"order": True'), "true, false or null in lower case"),
        (topic('"topicName": Refunds'), "strings must be in double quotes"),
        (topic('"topicName": "Refunds'), "a closing quote is missing"),
        (topic("\u201cperm\u201d: 6"), "line 3, column 1: .*only straight double quotes"),
        (topic("/* later"), "line 3, column 1: .*this comment is not closed"),
        (topic("")[:-1], "a closing bracket is missing"),
        (topic("") + "}", "an extra closing bracket"),
        ("```json\n" + topic("") + "\n```", "line 1, column 1: .*found '```json'"),
        pytest.param("[" * 2_000_000, "nested too deeply", id="deep"),
        pytest.param(topic(f'"perm": {"9" * 5_000}'), "a number that is too long", id="long"),
    ],
)
def test_an_invalid_file_is_rejected_with_the_line_and_a_remedy(text, complaint):
    with pytest.raises(DefinitionsError, match=complaint):
        from_text(text)


@pytest.mark.parametrize(
    "members",
    [
        '"perm": 4,',
        '// "perm": 2, }\n"perm": 4, // read only',
        '/* "perm": 2,\n{ */ "perm": 4',
        '# read only\n"perm": 4',
        '"_comment": "see http://wiki/*, #3,}", "perm": 4',
        'perm: "4"',
        '"perm": 4.0',
        '"perm": 4, "order": null, "topicName": "Refunds"',
    ],
)
def test_equivalent_spellings_are_parsed_identically(members):
    assert {"Refunds": {"topicName": "Refunds", "perm": 4}} == from_text(topic(members)).topics


def test_values_may_have_units_and_separators():
    attributes = {
        "reserve.bytes": "10 GB",
        "+reserve.time": "30d",
        "quota.messages.per.second": "5 000",
    }
    policy = {"customizedRetryPolicy": {"next": ["10s", 500]}}
    document = {
        "topicConfigTable": {"T": {"attributes": attributes}},
        "subscriptionGroupTable": {"g": {"consumeTimeoutMinute": "1h", "groupRetryPolicy": policy}},
        "userQuotaTable": {"u": {"sendBytesPerSecond": "1MiB", "sendMessagesPerSecond": "5k"}},
    }

    found = from_text(json.dumps(document))

    assert ["10000000000", "720", "5000"] == [*found.topics["T"]["attributes"].values()]
    assert 60 == found.groups["g"]["consumeTimeoutMinute"]
    assert [10_000, 500] == found.groups["g"]["groupRetryPolicy"]["customizedRetryPolicy"]["next"]
    assert [1 << 20, 5000, "u"] == [*found.users["u"].values()]


def test_all_problems_are_listed_up_to_a_limit():
    table = {f"t{n}": {"prem": 6} for n in range(PROBLEMS_MAX + 3)}
    with pytest.raises(DefinitionsError) as refused:
        from_text(json.dumps({"topicConfigTable": table}))

    *listed, last = str(refused.value).splitlines()
    assert (PROBLEMS_MAX, "and 3 more problems") == (len(listed), last)


def test_rocketmq_keys_are_accepted_and_unused_keys_are_reported():
    policy = {"type": "EXPONENTIAL", "exponentialRetryPolicy": {"initial": 5, "max": 9}}
    settings = {"groupName": "billing", "groupRetryPolicy": policy}
    document = {
        "dataVersion": {"counter": 3, "stateVersion": 0, "timestamp": 1},
        "rocketmqVersion": "V5_3_3",
        "exportTime": 1,
        "topicQueueMappingDetailMap": {},
        "forbiddenTable": {"billing": {"Orders": 0}},
        "subscriptionGroupTable": {"billing": settings | {"subscriptionDataSet": [{"topic": "T"}]}},
    }

    found = from_text(json.dumps(document))

    assert {"billing": settings} == found.groups
    assert ["subscriptionDataSet"] == [note.split()[2] for note in found.notes]


def with_block(groups):
    document = {"subscriptionGroupTable": groups, "forbiddenTable": {"billing": {"Orders": 4}}}
    return json.dumps(document)


@pytest.mark.parametrize("name", ["billing", "shipping"])
def test_a_group_that_is_forbidden_to_read_a_topic_is_refused(name):
    with pytest.raises(DefinitionsError, match="line 1: group 'billing' is forbidden to read"):
        from_text(with_block({name: {}}))


def test_a_block_is_accepted_if_its_group_is_disabled():
    found = from_text(with_block({"billing": {"consumeEnable": False}}))
    assert (False, ()) == (found.groups["billing"]["consumeEnable"], found.notes)
