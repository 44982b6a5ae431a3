from dledger_py.integrations.django import handle_tasks
from dledger_py.worker import Worker

app = Worker()
handle_tasks(app, concurrency=8, attempts=3)
