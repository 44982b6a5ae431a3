"""The basic services that every server process needs: settings, logs, signals, clocks and sockets.

This package does not depend on messaging or Raft. The client never imports it.
"""
