"""Creates the table of tasks."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The first migration."""

    initial = True

    operations = (
        migrations.CreateModel(
            name="TaskRecord",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("task", models.TextField()),
                ("arguments", models.TextField()),
                ("backend", models.CharField(max_length=120)),
                ("queue", models.CharField(max_length=120)),
                ("priority", models.SmallIntegerField()),
                ("run_after", models.DateTimeField(null=True)),
                ("unique_hash", models.CharField(max_length=64, null=True, unique=True)),
                (
                    "status",
                    models.CharField(
                        choices=[
                            ("READY", "Ready"),
                            ("RUNNING", "Running"),
                            ("SUCCESSFUL", "Successful"),
                            ("FAILED", "Failed"),
                            ("CANCELLED", "Cancelled"),
                        ],
                        default="READY",
                        max_length=10,
                    ),
                ),
                ("enqueued_at", models.DateTimeField(db_index=True)),
                ("started_at", models.DateTimeField(null=True)),
                ("last_attempted_at", models.DateTimeField(null=True)),
                ("finished_at", models.DateTimeField(db_index=True, null=True)),
                ("worker_ids", models.JSONField(default=list)),
                ("errors", models.TextField(default="[]")),
                ("return_value", models.TextField(default="null")),
                ("token", models.CharField(max_length=12)),
                ("is_sent", models.BooleanField()),
                ("check_at", models.FloatField(null=True)),
            ],
            options={
                "verbose_name": "task",
                "indexes": [
                    models.Index(fields=["is_sent", "check_at"], name="dledger_task_check")
                ],
            },
        ),
    )
