"""Access control, shared by brokers and name servers.

- `users` stores the users.
- `policies` decides whether a user's policy entries allow an action on a resource.
- `permissions` lists the actions that each request requires.
- `guard` checks each request before its handler runs, and tracks the users of client ids.
- `cluster_keys` manages the secret that the servers share.
- `key_file` follows that file in a running server, and `key_requests` and `key_replacement` let
  `dledger access rotate-key` replace it.

See also: docs/guide/operations/access-control.md.
"""
