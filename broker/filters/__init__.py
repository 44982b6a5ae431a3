"""Filters over the properties of messages: SQL92 expressions.

    sql          compiles an expression, and matches messages
    grammar      parses the text
    conditions   the meaning of each part of an expression
    values       compares values as Java does

See also: filters by tag, which need no properties (`store.message_reader.matching`).
"""
