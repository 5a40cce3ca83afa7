from django.db import models


class Visit(models.Model):
    created = models.DateTimeField(auto_now_add=True)
    user_agent = models.TextField()
    # Null until the worker has classified the visit.
    browser = models.TextField(null=True, db_index=True)
