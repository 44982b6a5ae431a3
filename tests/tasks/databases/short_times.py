"""Shortens the table's intervals and limits, in a test or in a program that a test starts."""

import sys

SHORT_TIMES = {
    "SWEEP_INTERVAL_S": 0.2,
    "FULL_SWEEP_INTERVAL_S": 0.2,
    "SEND_WAIT_S": 0.5,
    "RENEWAL_INTERVAL_S": 0.2,
    "OUTAGE_PAUSE_S": 0.05,
    "FAILED_PAUSE_S": 0.02,
    "LOCK_PATIENCE_S": 0.2,
    "MARK_WITHIN_S": 0.05,
    "IDLE_S": 1.0,
}

QUICK_TAKEOVER = {"ALIVE_S": 2.0, "INTERRUPTION_S": 1.0}

_PACKAGES = (
    "dledger_py.tasks",
    "dledger_py.integrations.django",
    "dledger_py.integrations.sqlalchemy",
)


def shorten(set_attribute, **constants):
    """Change each constant in all modules that have defined or imported it."""
    modules = [module for name, module in list(sys.modules.items()) if name.startswith(_PACKAGES)]
    for name, value in constants.items():
        owners = [module for module in modules if name in vars(module)]
        assert owners, f"no module has {name}"
        for module in owners:
            set_attribute(module, name, value)


def forget_tables():
    """Withdraw the changes that a test has left, so that the next test starts with new threads."""
    from dledger_py.tasks.table import tables

    for table in tables._own_tables():
        for *_, change in list(table.writer._waiting):
            change.result.cancel()
    tables._tables.clear()
