"""SQL92 filters, which select messages by their properties.

    sql          compiles an expression and matches messages against it
    grammar      parses the text of an expression
    conditions   turns each part of an expression into a function
    values       parses and compares values

See also: `store.message_reader.matching` filters by tag, which does not require the properties.
"""
