import os

SECRET_KEY = "for this example only"
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
INSTALLED_APPS = ["orders", "mail"]
ROOT_URLCONF = "mysite.urls"
TIME_ZONE = "UTC"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}}

DLEDGER = {"NAME_SERVERS": os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")}

TASKS = {"default": {"BACKEND": "dledger_py.integrations.django.tasks.DledgerBackend"}}
