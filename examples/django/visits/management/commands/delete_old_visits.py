from datetime import timedelta

from django.core.management.base import BaseCommand
from django.utils import timezone

from visits.models import Visit


class Command(BaseCommand):
    help = "Deletes the visits that are older than 30 days."

    def handle(self, *args, **options):
        oldest = timezone.now() - timedelta(days=30)
        count, _ = Visit.objects.filter(created__lt=oldest).delete()

        self.stdout.write(f"Deleted {count} visits")
