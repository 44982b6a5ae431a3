"""Gives the app its label, which is part of the names of its table and its permissions."""

from django.apps import AppConfig


class TableConfig(AppConfig):
    """The configuration that Django finds for the entry in `INSTALLED_APPS`."""

    name = "dledger_py.integrations.django.table"
    label = "dledger"
    verbose_name = "Background tasks"
