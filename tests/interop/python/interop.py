"""A test program for the unmodified C++ client, which it uses through its Python package.

../README.md describes the output of the test programs and how they are stopped. The package is
`rocketmq` 0.4.4 from PyPI, which includes librocketmq. It does not support requests, transactions
or SQL92, and does not report the queue in which a message was stored.
"""

import argparse
import json
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

TAG = "interop"
PAUSE_AFTER_FAILURE_S = 0.5
"""The pause before a send is retried, as an application would once the client's retries are used
up.
"""

MESSAGE_GROUPS = 4
"""The number of message groups. An ordered producer uses the message's number modulo this value."""

UNKNOWN_QUEUE = -1
EARLY_MS = 20
"""How early a message may appear to arrive because two processes' clocks differ."""

LATE_MS = 1500
"""How late a message may arrive on a busy machine when no leader is killed."""

_OUTPUT = threading.Lock()


def say(event: str, **facts: object) -> None:
    line = json.dumps({"event": event, **facts})
    with _OUTPUT:
        print(line, flush=True)


class Wrong(Exception):
    """A check failed."""


class Seen:
    """The keys and positions of received messages, which the library's threads add."""

    def __init__(self) -> None:
        self.places: dict[str, set[tuple[int, int]]] = {}
        self.stored_ms: dict[str, int] = {}

    def take(self, message: Any) -> None:
        key = message.keys.decode()
        self.stored_ms[key] = message.store_timestamp
        self.places.setdefault(key, set()).add((message.queue_id, message.queue_offset))


class Program:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.end = time.monotonic() + options.deadline_s
        self.open: list[Any] = []

    # --- roles -----------------------------------------------------------------------------------

    def produce(self) -> int:
        producer = self.new_producer(self.options.group)
        say("ready")
        acked = number = 0
        interval_s = self.options.interval_ms / 1000
        while acked < self.options.count and time.monotonic() < self.end:
            key = f"{self.options.group}-{number:06d}"
            message, message_group = self.message(key, TAG), number % MESSAGE_GROUPS
            number += 1
            try:
                if self.options.ordered:
                    result = producer.send_orderly(message, message_group)
                else:
                    result = producer.send_sync(message)
                if result.status != rocketmq.SendStatus.OK:
                    raise Wrong(f"status {result.status}")
            except Exception as error:
                say("failed", key=key, error=repr(error))
                time.sleep(interval_s if self.options.no_retry else PAUSE_AFTER_FAILURE_S)
                continue
            acked += 1
            say("acked", key=key, broker="", queue=UNKNOWN_QUEUE, offset=result.offset)
            time.sleep(interval_s)
        say("done", acked=acked)
        return 0 if acked >= self.options.count else 1

    def consume(self) -> int:
        seen: set[str] = set()
        finished = threading.Event()

        def receive(message: Any) -> None:
            key, body = message.keys.decode(), message.body.decode()
            if body != f"body of {key}":
                say("error", error=f"{key} has the body {body}")
            say("received", key=key, queue=message.queue_id, offset=message.queue_offset)
            seen.add(key)
            if len(seen) == self.options.count:
                finished.set()

        self.consumer(self.options.group, receive, expression=TAG, orderly=self.options.ordered)
        say("ready")
        threading.Thread(target=lambda: (sys.stdin.read(), finished.set()), daemon=True).start()
        complete = finished.wait(self.options.deadline_s)
        say("done", seen=len(seen))
        return 0 if complete else 1

    def check(self) -> int:
        getattr(self, "check_" + self.options.check.replace("-", "_"))()
        say("done")
        return 0

    # --- checks ----------------------------------------------------------------------------------

    def check_sends(self) -> None:
        """Check that synchronous, asynchronous, one-way and batch sends all arrive."""
        producer = self.new_producer()
        sent = {self.send(producer, "sync")}
        self.halfway()
        answers: list[tuple[str, bool]] = []
        for number in range(10):
            key = f"async-{number}"
            self.retrying(
                lambda key=key: producer.send_async(
                    self.message(key),
                    lambda result, key=key: answers.append((key, True)),
                    lambda error, key=key: answers.append((key, False)),
                )
            )
        self.wait(lambda: len(answers) == 10, lambda: f"answers: {answers}")
        sent |= {key for key, good in answers if good}
        if len(sent) != 11 and not self.options.failover:
            raise Wrong(f"answered: {answers}")
        batch = [self.message(f"batch-{number}") for number in range(10)]
        self.retrying(lambda: producer.send_batch(batch))
        sent |= {f"batch-{number}" for number in range(10)}
        if not self.options.failover:
            producer.send_oneway(self.message("one-way"))
            sent.add("one-way")
        seen = Seen()
        self.consumer(self.group("sends"), seen.take)
        self.wait_seen(seen, sent)

    def check_delay(self) -> None:
        """Check that each message with a delay level arrives once, on time or slightly later."""
        seen = Seen()
        self.consumer(self.group("delay"), seen.take)
        producer = self.new_producer()
        due: dict[str, float] = {}
        for number in range(10):
            key = f"delay-{number}"
            due[key] = time.time() * 1000 + 5000
            self.send(producer, key, level=2)
        self.halfway()
        self.wait_seen(seen, set(due))
        for key, at in due.items():
            if len(seen.places[key]) != 1 and not self.options.failover:
                raise Wrong(f"{key} at {seen.places[key]}")
            late = seen.stored_ms[key] - at
            if late < -EARLY_MS or (late > LATE_MS and not self.options.failover):
                raise Wrong(f"{key} came {late:.0f} ms after its time")

    def check_retry(self) -> None:
        """Check that a failed message is redelivered after ten seconds.

        The number of retries is fixed, so no message becomes a dead letter within an hour.
        """
        times: dict[str, int] = {}

        def receive(message: Any) -> None:
            key = message.keys.decode()
            times[key] = max(times.get(key, 0), message.reconsume_times)
            if key == "bad" and message.reconsume_times == 0:
                raise Wrong("asked for again")

        # This client drops a message if a kill interrupts its send-back. With one thread, the
        # arrival of the next message shows that the send-back is complete.
        self.consumer(self.group("retry"), receive, threads=1)
        producer = self.new_producer()
        for key in ("bad", "good"):
            self.send(producer, key)
            self.wait(lambda key=key: key in times, lambda: f"seen {times}")
        self.halfway()
        self.wait(lambda: times["bad"] == 1, lambda: f"came again: {times}")
        if times["good"] != 0:
            raise Wrong("a good message came again")

    def check_orderly(self) -> None:
        """Check that the messages of each key arrive in order."""
        last: dict[str, int] = {}
        wrong: list[str] = []
        mutex = threading.Lock()

        def receive(message: Any) -> None:
            key, _, text = message.keys.decode().partition("-")
            with mutex:
                before = last.get(key, -1)
                if int(text) > before + 1:
                    wrong.append(f"{message.keys} after {before}")
                last[key] = max(before, int(text))

        self.consumer(self.group("orderly"), receive, orderly=True)
        producer = self.new_producer()
        per_key, keys = 40, 8
        for number in range(per_key):
            if number == per_key // 2:
                self.halfway()
            for key in range(keys):
                name = f"k{key}-{number}"
                # Retry until the send is acknowledged, or the next message would overtake it.
                self.retrying(
                    lambda name=name, key=key: producer.send_orderly(self.message(name), key)
                )
        complete = {f"k{key}": per_key - 1 for key in range(keys)}
        self.wait(lambda: last == complete, lambda: f"came as far as {last}")
        if wrong:
            raise Wrong(f"out of order: {wrong}")

    def check_broadcast(self) -> None:
        """Check that every consumer in the group receives every message."""
        all_seen = [Seen(), Seen()]
        for number, seen in enumerate(all_seen):
            self.consumer(
                self.group("broadcast"), seen.take, broadcast=True, instance=f"instance-{number}"
            )
        producer = self.new_producer()
        sent = set()
        for number in range(20):
            if number == 10:
                self.halfway()
            sent.add(self.send(producer, f"broadcast-{number}"))
        for seen in all_seen:
            self.wait_seen(seen, sent)

    def check_tags(self) -> None:
        """Check that only messages with the subscribed tags arrive."""
        seen = Seen()
        self.consumer(self.group("tags"), seen.take, expression="red || blue")
        producer = self.new_producer()
        wanted = set()
        for number, tag in enumerate(["red", "green", "blue", "green", "red"]):
            if number == 2:
                self.halfway()
            key = self.send(producer, f"{tag}-{number}", tag=tag)
            if tag != "green":
                wanted.add(key)
        self.wait_seen(seen, wanted)
        if set(seen.places) != wanted:
            raise Wrong(f"seen {sorted(seen.places)}")

    def check_pull(self) -> None:
        """Check a consumer that pulls by queue and offset."""
        producer = self.new_producer()
        sent = {self.send(producer, f"pull-{number}") for number in range(20)}
        consumer = rocketmq.PullConsumer(self.group("pull"))
        self.configure(consumer)
        consumer.start()
        self.open.append(consumer)
        self.halfway()
        seen = Seen()

        def pull_all() -> None:
            for message in consumer.pull(self.options.topic, max_num=3):
                seen.take(message)
            if set(seen.places) != sent:
                raise Wrong(f"seen {sorted(seen.places)}")

        self.retrying(pull_all)

    # --- pieces ----------------------------------------------------------------------------------

    def halfway(self) -> None:
        say("halfway")
        if self.options.failover:
            sys.stdin.readline()  # Wait until the leader has been killed.

    def group(self, check: str) -> str:
        return f"{self.options.topic}-{check}"

    def message(self, key: str, tag: str = "tag", level: int = 0) -> Any:
        message = rocketmq.Message(self.options.topic)
        message.set_keys(key)
        message.set_tags(tag)
        message.set_body(f"body of {key}")
        if level:
            message.set_delay_time_level(level)
        return message

    def configure(self, client: Any) -> None:
        client.set_namesrv_addr(self.options.namesrv)
        if access_key := os.environ.get("INTEROP_ACCESS_KEY"):
            client.set_session_credentials(access_key, os.environ["INTEROP_SECRET_KEY"], "ALIYUN")

    def new_producer(self, group: str | None = None) -> Any:
        producer = rocketmq.Producer(group or self.group("producer"))
        self.configure(producer)
        producer.start()
        self.open.append(producer)
        return producer

    def consumer(
        self,
        group: str,
        receive: Callable[[Any], None],
        *,
        expression: str = "*",
        orderly: bool = False,
        broadcast: bool = False,
        instance: str | None = None,
        threads: int | None = None,
    ) -> None:
        model = rocketmq.MessageModel
        consumer = rocketmq.PushConsumer(
            group, orderly, model.BROADCASTING if broadcast else model.CLUSTERING
        )
        self.configure(consumer)
        if instance is not None:
            consumer.set_instance_name(instance)
        if threads is not None:
            consumer.set_thread_count(threads)
        consumer.subscribe(self.options.topic, receive, expression)
        consumer.start()
        self.open.append(consumer)

    def send(self, producer: Any, key: str, tag: str = "tag", level: int = 0) -> str:
        def once() -> None:
            result = producer.send_sync(self.message(key, tag, level))
            if result.status != rocketmq.SendStatus.OK:
                raise Wrong(f"status {result.status}")

        self.retrying(once)
        return key

    def retrying(self, action: Callable[[], object]) -> None:
        """Run the action once, or retry it during a failover as an application would."""
        while True:
            try:
                action()
                return
            except Exception:
                if not self.options.failover or time.monotonic() > self.end:
                    raise
                time.sleep(0.2)

    def wait_seen(self, seen: Seen, keys: set[str]) -> None:
        self.wait(lambda: keys <= set(seen.places), lambda: f"seen {sorted(seen.places)}")

    def wait(self, condition: Callable[[], bool], otherwise: Callable[[], str]) -> None:
        while not condition():
            if time.monotonic() > self.end:
                raise Wrong(otherwise())
            time.sleep(0.02)


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("role", choices=["producer", "consumer", "check"])
    for name in ("namesrv", "topic", "group", "log", "check", "broker"):
        parser.add_argument(f"--{name}")
    for name in ("failover", "ordered", "no-retry"):
        parser.add_argument(f"--{name}", type=lambda text: text == "true", default=False)
    for name, default in {"count": 0, "interval-ms": 0, "deadline-s": 60}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    return parser.parse_args()


def main() -> int:
    program = Program(options())
    roles = {
        "producer": program.produce,
        "consumer": program.consume,
        "check": program.check,
    }
    try:
        code = roles[program.options.role]()
    except Exception as error:
        say("error", error=str(error))
        code = 1
    for client in reversed(program.open):
        client.shutdown()
    return code


if __name__ == "__main__":
    log = options().log
    if log is not None:
        os.environ["HOME"] = str(Path(log).parent)  # The library writes its log under HOME.
    import rocketmq.client as rocketmq

    code = main()
    sys.stdout.flush()
    os._exit(code)  # The library leaves threads running.
