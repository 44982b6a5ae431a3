from django.db import models


class Order(models.Model):
    cents = models.IntegerField()
    is_paid = models.BooleanField(default=False)
    reminder = models.TextField(default="")  # The recall handle of the payment reminder.
