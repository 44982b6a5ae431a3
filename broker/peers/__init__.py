"""The exchange with the other broker groups: their topics, subscriptions and definitions."""
