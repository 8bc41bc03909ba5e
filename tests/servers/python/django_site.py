"""A Django site that accepts only its own host name. Each tenant has an SQLite file in the folder $DISK."""

import os
import sqlite3
from contextlib import closing

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=["shop.example"], ROOT_URLCONF=__name__, MIDDLEWARE=["django.middleware.common.CommonMiddleware"]
)


def echo(_: HttpRequest, key: str) -> HttpResponse:
    return HttpResponse(key)


def add_row(_: HttpRequest, tenant: str) -> HttpResponse:
    with closing(sqlite3.connect(f"{os.environ['DISK']}/{tenant}.db", isolation_level=None)) as database:
        database.executescript("pragma synchronous=off; create table if not exists rows (x)")
        return HttpResponse(str(database.execute("insert into rows values (1)").lastrowid))


def unload(request: HttpRequest) -> HttpResponse:
    return HttpResponse(status=200 if request.headers.get("mandoline-hook") == "1" else 403)


urlpatterns = [path("_unload", unload), path("<key>", echo), path("<tenant>/rows", add_row)]
application = get_wsgi_application()
