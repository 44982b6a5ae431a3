"""Compares what a Python team waits for with us, and with Celery and Dramatiq on other brokers."""
