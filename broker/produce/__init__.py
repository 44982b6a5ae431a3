"""The send path, including its fast path, batching and deduplication."""
