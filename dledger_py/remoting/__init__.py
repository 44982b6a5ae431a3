"""RocketMQ's remoting protocol: its frames, its commands and a server.

`wire` and `commands` do no I/O. `router` maps each request class to the method that handles it, and
`server` manages the sockets. This module imports nothing, so a client loads only the parts that it
uses.
"""
