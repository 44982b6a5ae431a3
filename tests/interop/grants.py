"""The permissions of each program in a cluster that enforces access control."""

from collections.abc import Mapping

Grants = Mapping[str, str]
"""The allowed actions, separated by spaces and keyed by resource."""

NAMESPACES = ("MQ_INST_1", "MQ_INST_2")
"""The namespaces that the checks use: one for Java and ali-ons, and one for Go."""


def grants_for_role(role: str, topic: str, group: str) -> Grants:
    if role in ("consumer", "replier"):
        return {f"Topic:{topic}": "Sub", f"Group:{group}": "Sub"}
    return {f"Topic:{topic}": "Pub"}


def grants_for_check(client: str, check: str, topic: str) -> Grants:
    """Return the grants for a check, whose consumer group names start with its topic's name."""
    own_topic, groups = f"Topic:{topic}", f"Group:{topic}-*"
    grants = {own_topic: "Pub Sub", groups: "Sub"}
    match check:
        case "retry":
            grants[f"Topic:%DLQ%{topic}-retry"] = "Sub"
        case "broadcast" if client == "python":  # It queries the queues' maximum offsets.
            grants[own_topic] = "Pub Sub Get"
        case "trace":
            grants["Topic:RMQ_SYS_TRACE_TOPIC"] = "Pub"
        case "topics":
            grants[f"{own_topic}-made"] = "Create Pub Delete"
            # It lists and deletes name server topics.
            grants["Cluster:DefaultCluster"] = "Get Update"
        case "pop":  # It sets its group's mode and reads the group's progress.
            grants = {own_topic: "Pub Sub Get", groups: "Sub Get Update"}
        case "pop-calls":
            grants = {own_topic: "Pub Sub Get", groups: "Sub Get"}
        case "reset":
            grants = {own_topic: "Pub Sub Update", groups: "Sub Update"}
        case "namespace":
            for namespace in NAMESPACES:
                grants[f"Topic:{namespace}%{topic}"] = "Pub Sub"
                grants[f"Topic:%DLQ%{namespace}%{topic}-namespace"] = "Sub"
                grants[f"Group:{namespace}%{topic}-*"] = "Sub"
    return grants
