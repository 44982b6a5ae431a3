"""Reads from the output of commands what the rules compare."""

from collections.abc import Iterator

from chaos.sim.search.model.cases import Rule
from chaos.sim.search.model.history import RECOVERY_S, Command, History

BROKERS = ("broker-a", "broker-b", "broker-c")
MEMBERS = tuple(f"{broker}/n{number}" for broker in BROKERS for number in range(8))


def controlled_things(history: History, command: Command) -> Iterator[tuple[Rule, str, object]]:
    """Yield what a command shows of what operators control, by broker group or member."""
    if command.name == "health" and command.output:
        for row in (row for row in command.result["groups"] if row["leader"]):
            yield Rule.CLOSURE, row["brokerName"], f"closed={row['closed']}"
            yield Rule.RETIREMENT, row["brokerName"], f"retiring={row['retiring']}"
    elif command.name in ("wipeWritePerm", "addWritePerm") and command.succeeded:
        yield Rule.CLOSURE, command.option("-b"), f"closed={command.name == 'wipeWritePerm'}"
    elif command.name == "retireBrokerGroup" and command.succeeded:
        yield Rule.RETIREMENT, command.option("-b"), f"retiring={'--reopen' not in command.words}"
    elif command.name == "getConsumerConfig" and command.succeeded:
        for row in command.result:
            yield Rule.SETTINGS, row["brokerName"], (row["retryMaxTimes"], row["consumeEnable"])
    elif command.name == "topicRoute" and command.exit_code in (0, 1):
        rows = command.result["queueDatas"] if command.succeeded else ()
        queues = {
            r["brokerName"]: (r["readQueueNums"], r["writeQueueNums"], r["perm"]) for r in rows
        }
        for broker in BROKERS if _is_calm(history, command) else queues:
            yield Rule.QUEUES, broker, queues.get(broker)
    elif command.name == "clusterList" and command.succeeded:
        roles = {f"{row['brokerName']}/{row['node']}": row["membership"] for row in command.result}
        for member in MEMBERS if _is_calm(history, command) else roles:
            if not _is_being_replaced(history, member, command):
                yield Rule.MEMBERS, member, roles.get(member)


def _is_calm(history: History, command: Command) -> bool:
    """Check whether a row's absence from a command's output means anything."""
    since_s = command.began_s - RECOVERY_S
    return not any(fault.overlaps(since_s, command.ended_s) for fault in history.disturbances())


def _is_being_replaced(history: History, member: str, query: Command) -> bool:
    """Check whether a member may not have regained its role yet. It must in the ending."""
    is_final = query.began_s > history.ending_s + RECOVERY_S and _is_calm(history, query)
    return not is_final and any(
        command.name == "replaceMember" and command.began_s < query.ended_s
        for command in history.commands
        if f"{command.option('-b')}/{command.option('-m')}" == member
    )


def ready_sites(history: History, promotion: Command) -> Iterator[tuple[Command, str]]:
    """Yield each report just before a promotion, with each broker group that it calls ready."""
    site = promotion.words[2]
    for report in history.commands:
        if not (report.output and 0 <= promotion.began_s - report.ended_s < 10):
            continue
        for broker in BROKERS if report.name == "site status" else ():
            states = [
                r["state"] for r in report.result if (r["brokerName"], r["site"]) == (broker, site)
            ]
            if 2 * states.count("standby") > len(states):
                yield report, broker
        for group in report.result["groups"] if report.name == "health" else ():
            standby = group["standby"] or {}
            if standby.get("site") == site and 2 * standby["membersReady"] > standby["members"]:
                yield report, group["brokerName"]
