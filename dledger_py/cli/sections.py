"""Command groups whose `--help` output lists commands by section instead of alphabetically."""

from collections.abc import Mapping, Sequence
from typing import Final

import click

ADMIN_SECTIONS: Final[Mapping[str, Sequence[str]]] = {
    "Cluster": (
        *("clusterList", "raftStatus", "brokerStatus", "getBrokerConfig", "updateBrokerConfig"),
        *("wipeWritePerm", "addWritePerm", "retireBrokerGroup", "removeBrokerGroup"),
        "repairDefinitions",
    ),
    "Broker group members": ("transferLeader", "addMember", "removeMember", "replaceMember"),
    "Topics": (
        *("topicList", "topicRoute", "topicStatus", "topicRetention"),
        *("updateTopic", "updateTopicPerm", "spreadTopics", "resizeTopic", "deleteTopic"),
    ),
    "Consumer groups": (
        *("consumerProgress", "consumerStatus", "consumerConnection", "getConsumerConfig"),
        *("updateSubGroup", "deleteSubGroup", "unsubscribeGroup"),
        *("resetOffsetByTime", "skipAccumulatedMessage", "cloneGroupOffset"),
    ),
    "Jobs": (
        *("jobs", "showJob", "runJob", "cancelJob", "purgeQueue"),
        *("deadLetters", "resendDeadLetters", "discardDeadLetters"),
    ),
    "Message groups and lite topics": (
        *("blockedMessageGroups", "getBrokerLiteInfo", "getParentTopicInfo"),
        *("getLiteTopicInfo", "getLiteClientInfo", "getLiteGroupInfo"),
    ),
    "Producers": (
        *("producerConnection", "producer"),
        *("expiredTransactions", "resumeTransaction", "discardTransactions"),
    ),
    "Quotas": ("quota",),
    "Archive": ("unreadableChunks", "giveUpChunk"),
    "Messages": (
        *("sendMessage", "printMsg", "queryMsgByKey", "queryMsgById", "queryMsgByUniqueKey"),
        *("queryMsgByOffset", "locateMessage", "queryTrace", "queryMsgTraceById"),
    ),
}

TOP_SECTIONS: Final[Mapping[str, Sequence[str]]] = {
    "Getting started": ("dev", "cluster", "send", "consume", "worker"),
    "Cluster administration": (
        *("use", "health", "events", "tree", "console"),
        *("admin", "access", "export", "import", "migrate", "machine", "site", "log"),
    ),
    "Servers": ("broker", "namesrv", "proxy"),
}


class SectionedGroup(click.Group):
    """A command group whose help has a heading for each section."""

    sections: Mapping[str, Sequence[str]] = {}

    def listed_commands(self) -> Mapping[str, click.Command]:
        """Return the commands whose summaries the help shows."""
        return self.commands

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by section, followed by any remaining commands under `Others`."""
        commands = self.listed_commands()
        names_in_sections = {name for names in self.sections.values() for name in names}
        others = tuple(name for name in sorted(commands) if name not in names_in_sections)
        width = formatter.width - 6 - max(map(len, commands), default=0)
        for title, names in {**self.sections, "Others": others}.items():
            rows = [
                (name, commands[name].get_short_help_str(width))
                for name in names
                if name in commands and not commands[name].hidden
            ]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)


class AdminGroup(SectionedGroup):
    sections = ADMIN_SECTIONS
