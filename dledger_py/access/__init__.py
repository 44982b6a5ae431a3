"""Access control, shared by brokers and name servers.

- `users` stores the users.
- `policies` decides whether a user's policy entries allow an action on a resource.
- `permissions` lists the actions that each request requires.
- `guard` checks each request before its handler runs, and tracks the users of client ids.
- `cluster_keys` manages the secret that the servers share.

See also: docs/guide/operations/access-control.md.
"""
