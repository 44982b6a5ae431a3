"""A RocketMQ-compatible broker that stores messages in a replicated log.

The packages form layers, and each imports only from the layers below it (see the import contracts
in pyproject.toml). From top to bottom:

- `node` runs a process, `app` assembles one member, and `handlers` builds its request routes.
- `parts` creates the member's chores. `roles` and `effects` publish the `changes` that they follow.
- `context` holds the components that handlers and tasks share. Lower layers receive it as an
  argument.
- `admin` handles requests from operators, and `heartbeats` handles those from clients.
- `peers` exchanges reports with the other broker groups, and `sites` manages a standby site.
- `retention` deletes old messages, and `archive` keeps those that must outlive the log.
- `monitoring` provides metrics, readiness checks and events.
- `jobs` lists waiting jobs, and `message_states` counts messages by their state.
- `pop` and `transaction` implement pop consumption and transactional messages.
- `consume` implements pulls, offsets, queue locks and queue assignment.
- `produce` implements sends.
- `delay` delivers delayed messages, and `clients` tracks connected clients.
- `proposing` appends commands to the replicated log, and `quotas` throttles clients.
- `waiting` handles a process that is not a member of its group.
- `registration` registers the member with the name servers.
- `leadership` forwards writes to the leader, transfers leadership and schedules the leader's work.
- `clock` keeps the group time, `store` indexes and reads messages, and `statistics` counts traffic.
- `settings` defines and validates the configuration.
- `state` is the replicated state machine, which every member must compute identically. `filters`
  evaluates SQL92 expressions.
- `formats` defines the consume queue file format.

Any layer may import `context`. Avoiding that exemption would split every feature's package in two,
with its shared components below `context` and its handlers above. The contract checks only imports,
so code can still reach a higher layer through the context.
"""
