"""Internal: the send path, recalls, and request-reply."""
