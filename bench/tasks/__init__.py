"""Compares typed tasks, with and without their table, with Procrastinate."""
