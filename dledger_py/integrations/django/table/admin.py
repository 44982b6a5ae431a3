"""Lists the tasks in Django's admin, and retries or cancels them."""

import json
import re
from typing import Any

from django.contrib import admin
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.tasks import task_backends
from django.utils.html import format_html_join
from django.utils.text import Truncator

from dledger_py.integrations.django.table.models import TaskRecord
from dledger_py.tasks.table.rows import MERGED


class TaskAdmin(admin.ModelAdmin):
    """The rows cannot be edited, because saving a form would undo a worker's changes."""

    list_display = ("call", "status", "attempts", "queue", "enqueued_at", "run_after")
    list_filter = ("status", "queue")
    search_fields = ("task", "arguments", "errors", "=id")
    search_help_text = "Search by the name of a task, an argument, an error or an id."
    ordering = ("-enqueued_at",)
    actions = ("retry", "cancel")
    fields = (
        *("task", "arguments", "status", "return_value", "tracebacks", "queue", "priority"),
        *("enqueued_at", "run_after", "started_at", "finished_at", "worker_ids"),
    )

    def get_queryset(self, request: HttpRequest) -> QuerySet:
        """Leave out the rows that only record an idempotency key."""
        return super().get_queryset(request).exclude(status=MERGED)

    def get_search_results(self, request: HttpRequest, rows: QuerySet, text: str) -> Any:
        """Accept a call as the list shows it, and find only whole numbers, but no line numbers."""
        words = re.findall(r"[^\s(),='\"]+", text)
        for number in filter(str.isdecimal, words):
            whole = f"[^0-9.]{number}(?![.]?[0-9])"
            rows = rows.filter(Q(arguments__regex=whole) | Q(errors__regex=f"(?<!, line){whole}"))
        return super().get_search_results(request, rows, " ".join(words))

    def call(self, row: TaskRecord) -> str:
        """Show the task with its arguments, as in `remind(4711)`."""
        args, kwargs = json.loads(row.arguments)
        shown = [*map(repr, args), *(f"{name}={value!r}" for name, value in kwargs.items())]
        return f"{row.task.rpartition('.')[2]}({Truncator(', '.join(shown)).chars(80)})"

    def attempts(self, row: TaskRecord) -> int:
        """Count how often the task has started."""
        return len(row.worker_ids)

    def tracebacks(self, row: TaskRecord) -> Any:
        """Show the error of each failed attempt."""
        texts = ([error["traceback"]] for error in json.loads(row.errors))
        return format_html_join("", '<pre style="white-space: pre-wrap">{}</pre>', texts) or "-"

    @admin.action(permissions=["manage"], description="Retry selected tasks")
    def retry(self, request: HttpRequest, rows: QuerySet) -> None:
        """Enqueue the failed and cancelled tasks again."""
        self._apply("retry", request, rows, "Failed or cancelled tasks that will run again")

    @admin.action(permissions=["manage"], description="Cancel selected tasks")
    def cancel(self, request: HttpRequest, rows: QuerySet) -> None:
        """Cancel the waiting tasks."""
        self._apply("cancel", request, rows, "Waiting tasks that have been cancelled")

    def _apply(self, method: str, request: HttpRequest, rows: QuerySet, text: str) -> None:
        changed = [
            getattr(task_backends[alias], method)(result_id)
            for alias, result_id in rows.values_list("backend", "id")
        ]
        self.message_user(request, f"{text}: {sum(changed)} of {len(changed)} selected.")

    def has_manage_permission(self, request: HttpRequest) -> bool:
        """Allow the actions to the users who may change tasks."""
        return bool(super().has_change_permission(request))

    def has_change_permission(self, request: HttpRequest, obj: object = None) -> bool:
        """Hide the form."""
        return False

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Leave new rows to `enqueue`."""
        return False


admin.site.register(TaskRecord, TaskAdmin)
