"""The settings of the Django project. Its `CONN_MAX_AGE` is the default."""

import os

from bench.tasks import programs
from bench.worker import meter

SECRET_KEY = "none"
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
}

if os.environ[programs.LIBRARY] == programs.TABLE:
    INSTALLED_APPS = ["dledger_py.integrations.django.table"]
    TASKS = {
        "default": {
            "BACKEND": "dledger_py.integrations.django.table.backend.TableBackend",
            "OPTIONS": {"TOPIC_PREFIX": f"{os.environ[meter.QUEUE]}-"},
        }
    }
else:
    INSTALLED_APPS = ["procrastinate.contrib.django"]
    PROCRASTINATE_IMPORT_PATHS = ["bench.tasks.procrastinate_django_app"]
