"""Injects signal, network and disk faults into real processes from the outside."""
