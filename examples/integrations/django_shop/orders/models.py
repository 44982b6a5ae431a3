from django.db import models


class Order(models.Model):
    cents = models.IntegerField()
    is_paid = models.BooleanField(default=False)
    reminder_id = models.CharField(max_length=64, default="")
