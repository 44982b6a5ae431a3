"""Runs a name server and brokers as child processes on this machine."""
