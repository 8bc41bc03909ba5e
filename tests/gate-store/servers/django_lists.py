"""The lists of wsgi_lists.py in Django, whose middleware answers some calls of the hook with a 304 of its own.

`POST /KEY/form?id=ID` appends an id, and redirects to the list.
"""

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import path
from wsgi_lists import hook, lock, serve

settings.configure(
    ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, MIDDLEWARE=["django.middleware.http.ConditionalGetMiddleware"]
)


def answer_gate(request: HttpRequest) -> HttpResponse:
    if request.headers.get("mandoline-hook") != "1":
        return HttpResponse(status=403)
    sent = request.body
    with lock:
        mark, body = hook(request.META, request.GET.get("key", ""), sent)
    return HttpResponse(body, status=200 if body else 204, headers={"mandoline-mark": mark} if mark else {})


def answer_caller(request: HttpRequest, key: str) -> HttpResponse:
    with lock:
        mark, body = serve(request.META, {"id": request.GET.get("id", "")})
    return HttpResponse(body, headers={"mandoline-mark": mark})


def submit_form(request: HttpRequest, key: str) -> HttpResponse:
    mark = answer_caller(request, key)["mandoline-mark"]
    return HttpResponseRedirect(f"/{key}", headers={"mandoline-mark": mark})


urlpatterns = [path("_keys", answer_gate), path("<key>", answer_caller), path("<key>/form", submit_form)]
application = get_wsgi_application()
