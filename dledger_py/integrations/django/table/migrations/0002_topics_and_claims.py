"""Adds the columns of release 0.12. Processes of release 0.11 can still insert and change rows."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The existing rows get their topic from the first worker of their queue."""

    dependencies = (("dledger", "0001_initial"),)

    operations = (
        migrations.AddField("taskrecord", "topic", models.CharField(db_default="", max_length=120)),
        migrations.AddField("taskrecord", "fair_key", models.TextField(null=True)),
        migrations.AddField("taskrecord", "expires_at", models.DateTimeField(null=True)),
        migrations.AddField("taskrecord", "claim", models.CharField(max_length=12, null=True)),
        migrations.AddIndex(
            "taskrecord",
            models.Index(fields=["topic", "is_sent", "check_at"], name="dledger_task_overdue"),
        ),
        migrations.RemoveIndex("taskrecord", "dledger_task_check"),
    )
