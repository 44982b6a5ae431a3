"""Tests the official gRPC clients, and compares our proxy with Apache's. See README.md."""
