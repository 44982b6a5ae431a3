#!/usr/bin/env python
"""A Django project that runs tasks, and sends and handles messages.

docs/guide/applications/django.md explains how to run it.
"""

import os

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
    execute_from_command_line()
