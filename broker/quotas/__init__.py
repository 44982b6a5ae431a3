"""Enforces the quotas of topics, consumer groups and users.

    throttles   the entry point, `broker.quotas`
    budgets     what each quota still allows on this member
    sends       delays and rejects sends
    reads       delays and rejects pulls and pops
    returns     exempts the messages that consumers send back

The gRPC proxy translates its calls into the same requests, so nothing else checks quotas.

See also: `state.quotas` stores the quotas, and docs/guide/features/quotas.md describes their
effect.
"""
