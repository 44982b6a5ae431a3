from dledger_py.client import name_servers_from_environment

SECRET_KEY = "for this example only"
DEBUG = True
ROOT_URLCONF = "mysite.urls"
STATIC_URL = "static/"
TIME_ZONE = "UTC"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": "shop.sqlite3",
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},
    }
}

# Only Django's admin needs these apps, the middleware and the templates.
INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
                "django.template.context_processors.request",
            ]
        },
    }
]

INSTALLED_APPS += ["orders", "mail"]

INSTALLED_APPS += ["dledger_py.integrations.django.table"]
TASKS = {"default": {"BACKEND": "dledger_py.integrations.django.table.backend.TableBackend"}}
DLEDGER = {"NAME_SERVERS": name_servers_from_environment()}  # DLEDGER_URL, or a local broker.
