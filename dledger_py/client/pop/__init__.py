"""Internal: the pop consumer and the lite consumer. Start with `consumer`."""
