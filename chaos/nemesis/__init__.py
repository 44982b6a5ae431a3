"""Faults that are injected into real processes from outside: signals, network and disks."""
