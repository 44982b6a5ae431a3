"""Reads, exports, imports and repairs the definitions of topics and consumer groups."""
