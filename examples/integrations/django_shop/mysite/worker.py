from mail.tasks import send_digest

from dledger_py.integrations.django import handle_tasks, schedule_task
from dledger_py.worker import Worker

app = Worker()
handle_tasks(app, concurrency=8, attempts=3)
schedule_task(app, send_digest, cron="0 7 * * MON")
