import signal
import sys
import time

from django.core.management.base import BaseCommand

from visits.models import Visit

# The first match counts, because Chrome's user agent also names Safari.
BROWSERS = ["Firefox", "Chrome", "Safari", "curl"]


def browser_of(user_agent):
    return next((name for name in BROWSERS if name in user_agent), "other")


class Command(BaseCommand):
    help = "Fills in the browser of each new visit, until it is stopped."

    def handle(self, *args, **options):
        # The first process of a container ignores SIGTERM unless it has a handler.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())

        while True:
            for visit in Visit.objects.filter(browser=None)[:1000]:
                visit.browser = browser_of(visit.user_agent)
                visit.save(update_fields=["browser"])

            time.sleep(1)
