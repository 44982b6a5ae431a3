"""Flask: views that send messages, and a worker that runs as a CLI command.

flask --app flask_app run
flask --app flask_app work
curl -X POST localhost:5000/users/ada
"""

import signal

from flask import Flask

from dledger_py.client import ClientError
from dledger_py.client.shared import SharedClient

app = Flask(__name__)
mq = SharedClient()  # Thread-safe and fork-safe.


@app.post("/users/<name>")
def sign_up(name: str) -> tuple[dict[str, str], int]:
    try:
        return {"id": mq.send("SignUps", name.encode()).message_id}, 202
    except ClientError:
        app.logger.exception("a sign-up was not confirmed")
        return {"error": "not confirmed; try again"}, 503


@app.cli.command()
def work() -> None:
    """Welcome new users until SIGTERM or Ctrl-C, and then finish the current message."""
    with mq.consumer("welcome", "SignUps", from_="first") as messages:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: messages.stop())
        for message in messages:
            with message.ack_on_success(), app.app_context():
                print(f"welcome, {message.body.decode()}", flush=True)
