"""The three machines of the installation guide, in network namespaces, under faults."""
