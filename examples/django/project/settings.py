"""Settings, from the service's environment and secrets."""

import os
from pathlib import Path


def read_secret(name):
    return Path("/run/secrets", name).read_text().strip()


SECRET_KEY = read_secret("secret_key")
ALLOWED_HOSTS = [os.environ["SITE_HOST"]]

# The nodes terminate TLS, and set this header.
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")

INSTALLED_APPS = ["visits"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
ROOT_URLCONF = "project.urls"

TIME_ZONE = "UTC"
USE_TZ = True

DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "db",
        "NAME": "postgres",
        "USER": "postgres",
        "PASSWORD": read_secret("db_password"),
        "CONN_MAX_AGE": 60,
        "CONN_HEALTH_CHECKS": True,
        # A connection waits while the database has no ready task. Without a limit, such requests
        # occupy every worker, and the pages that need no database fail too.
        "OPTIONS": {"connect_timeout": 3},
    }
}

# Without DEBUG, Django prints no errors by default. `peer service logs` shows these.
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "WARNING"},
}
