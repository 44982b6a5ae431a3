"""A broker's settings: their definitions, validation, RocketMQ names and runtime changes.

- `config` defines the settings.
- `rules` and `delay_levels` validate individual values.
- `membership` derives addresses from `members`.
- `start_checks` checks this machine's ports, addresses and directories at startup.
- `group_identity` checks that the data directory belongs to the configured broker group.
- `apache` reads RocketMQ's `broker.conf`, and `apache_view` reports settings under RocketMQ's
  names.
- `live` changes settings while the broker is running, and `agreement` decides which values apply
  if the members disagree.
"""
