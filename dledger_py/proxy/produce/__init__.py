"""Handles the calls that producers make: sends, transactions and recalls."""
