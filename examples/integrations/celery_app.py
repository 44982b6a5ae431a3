"""A Celery application that uses this broker. It needs the extra `dledger-py[celery]`.

celery --app celery_app worker
celery --app celery_app call celery_app.resize --args '["cat.png"]' --countdown 5
celery --app celery_app inspect ping
"""

from celery import Celery

app = Celery("celery_app", broker="dledger://")  # The cluster in DLEDGER_URL, or a local broker.
app.conf.task_acks_late = True  # Redeliver a task if its worker dies.


@app.task
def resize(picture: str) -> None:
    print(f"resized {picture}")
