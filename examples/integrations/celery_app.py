"""A Celery application that stores its tasks in this broker, using `kombu_transport`.

celery --app celery_app worker
celery --app celery_app call celery_app.resize --args '["cat.png"]' --countdown 5
"""

import os

from celery import Celery

app = Celery("celery_app")
app.conf.update(
    broker_transport="kombu_transport:Transport",
    broker_transport_options={"name_servers": os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")},
    task_acks_late=True,  # Redeliver a task if its worker dies.
    worker_enable_remote_control=False,  # Remote control needs a fanout exchange.
)


@app.task
def resize(picture: str) -> None:
    print(f"resized {picture}")
