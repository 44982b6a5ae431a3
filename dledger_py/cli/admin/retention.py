"""The `topicRetention` command."""

from dledger_py.admin import retention
from dledger_py.admin.definitions.units import format_retention
from dledger_py.admin.retention import TopicRetention
from dledger_py.cli.admin.command_group import TOPIC, admin, common_options, run_admin
from dledger_py.cli.terminal.output import Field, print_records
from dledger_py.values.sizes import format_size


@admin.command("topicRetention")
@common_options
@TOPIC
def topic_retention(name_servers: str, as_json: bool, topic: str) -> None:
    """Show the retention rule and the stored size of a topic.

    To change the rule, use updateTopic --retention.
    """

    def rule_text(row: TopicRetention) -> str:
        keeps = row.rule is None and row.storage is not None and row.storage.keeps_unfinished
        return format_retention(row.rule) + " (keeps unfinished)" * keeps

    fields = (
        Field("brokerName", "Broker Name", "broker_name"),
        Field("retention", "Retention", lambda row: format_retention(row.rule), rule_text),
        _stored("logMessages", ">Log Messages", "log_messages"),
        _stored("logBytes", ">Log Size", "log_bytes"),
        _stored("archiveMessages", ">Archived Messages", "archive_messages"),
        _stored("archiveBytes", ">Archive Size", "archive_bytes"),
    )
    rows = run_admin(name_servers, retention.status, topic)
    print_records(rows, fields, as_json=as_json)


def _stored(name: str, column: str, attribute: str) -> Field:
    """Return a field of `TopicStorage`. Sizes have units in a table, but not in JSON."""

    def value(row: TopicRetention) -> int | None:
        return getattr(row.storage, attribute, None)

    def text(row: TopicRetention) -> object:
        number = value(row)
        return format_size(number) if number is not None and name.endswith("Bytes") else number

    return Field(name, column, value, text)
