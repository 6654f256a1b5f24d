"""Usage: python rest_framework_app.py PORT RECORD"""

# ruff: noqa: E402  (the framework needs its settings first)

import sys
from pathlib import Path

import django
from django.conf import settings

port, record = sys.argv[1:]
settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    SECRET_KEY="test",
    MIDDLEWARE=["django.middleware.common.CommonMiddleware"],
    REST_FRAMEWORK={
        "DEFAULT_AUTHENTICATION_CLASSES": [],
        "DEFAULT_RENDERER_CLASSES": ["rest_framework.renderers.JSONRenderer"],
        "UNAUTHENTICATED_USER": None,
    },
)
django.setup()

from django.core.servers.basehttp import run
from django.core.wsgi import get_wsgi_application
from rest_framework.decorators import action
from rest_framework.response import Response
from rest_framework.routers import DefaultRouter
from rest_framework.viewsets import ViewSet


def handle(name, request):
    with Path(record).open("a") as file:
        file.write(f"{name} {request.headers.get('x-call')}\n")
    return Response(name)


class Users(ViewSet):
    def retrieve(self, request, **_):
        return handle("user", request)

    @action(detail=False)
    def export(self, request, **_):
        return handle("export", request)


class Orders(ViewSet):
    @action(detail=True)
    def invoice(self, request, **_):
        return handle("invoice", request)


class Report(ViewSet):
    def list(self, request, **_):
        return handle("report", request)


class Admin(ViewSet):
    def list(self, request, **_):
        return handle("admin", request)

    @action(detail=False)
    def keys(self, request, **_):
        return handle("admin", request)


without_slash = DefaultRouter(trailing_slash=False)
without_slash.register("users", Users, "user")
without_slash.register("report", Report, "report")
with_slash = DefaultRouter()
with_slash.register("orders", Orders, "order")
with_slash.register("admin", Admin, "admin")
urlpatterns = without_slash.urls + with_slash.urls
run("127.0.0.1", int(port), get_wsgi_application(), threading=True)
