"""The name server, where brokers register and clients look up the leader of each broker group.

- `app` runs the server and the task that removes expired brokers.
- `handlers` has one method for each request.
- `routes` contains the route table, which does no I/O.
- `kv` and `kv_file` store configuration entries.
"""
