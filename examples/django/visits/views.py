from django.http import HttpResponse

from .models import Visit


def index(request):
    visit = Visit(user_agent=request.headers.get("User-Agent", ""))
    visit.save()

    return HttpResponse(f"Hello, visitor {visit.id}\n", content_type="text/plain")
