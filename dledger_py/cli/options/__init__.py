"""The options and value types that several commands share."""
