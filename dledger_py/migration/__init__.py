"""Moves an Apache RocketMQ installation to this broker. The servers do not import this package."""
