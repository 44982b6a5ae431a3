"""`make suite NAME=django`: runs the example as docs/guide/applications/django.md describes it."""

import os
import re
import subprocess
import sys
from datetime import timedelta

import pytest

from tests.dev.running import fetch, running, wait_line
from tests.docs.pages import read
from tests.integrations.django.example import FOLDER

SEND_BEFORE_THE_FORK = """
from dledger_py.integrations.django import send_on_commit
send_on_commit("Audit", "started")
"""
PLACE_AN_ORDER = """
from django.test import Client
assert 200 == Client(SERVER_NAME="localhost").post("/orders/100").status_code
"""
CANCEL_THE_NEWEST_CHARGE = """
from django.tasks import default_task_backend
assert default_task_backend.cancel(TaskRecord.objects.latest("enqueued_at").id)
"""
USE_THE_ADMIN = """
from django.test import Client
from mail.tasks import remind

URL = "/admin/dledger/taskrecord/"
result, _ = remind.enqueue(4711, note="<b>Zoë</b>"), remind.enqueue(14711)
user = User.objects.create(username="ada", is_staff=True)
browser = Client(SERVER_NAME="localhost")
browser.force_login(user)

def permit(name):
    user.user_permissions.add(Permission.objects.get(codename=name))

def apply(action):
    browser.post(URL, {"action": action, "_selected_action": [result.id]})
    result.refresh()
    return result.status

permit("view_taskrecord")
for words in ("remind 4711", "remind(4711)", "Zoë", result.id):
    page = browser.get(URL, {"q": words}).text
    assert "remind(4711, note=&#x27;&lt;b&gt;Zoë" in page and "remind(14711)" not in page
assert "READY" == apply("cancel")
permit("change_taskrecord")
assert "FAILED" == apply("cancel")
assert "the task was cancelled" in browser.get(f"{URL}{result.id}/change/").text
assert 403 == browser.post(f"{URL}{result.id}/change/").status_code
assert "READY" == apply("retry")
"""
MORE_TESTS = """

@pytest.mark.django_db
def test_without_a_commit():
    assert "READY" == remind.get_result(remind.enqueue(1).id).status

@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("round", range(2))
def test_with_a_busy_worker(rocketmq, rocketmq_worker, settings, round):
    settings.DLEDGER = {"NAME_SERVERS": rocketmq.address}
    results = [remind.enqueue(number) for number in range(30)]
    with rocketmq_worker(prepare_worker(app)) as worker:
        worker.wait_idle()
    assert {"SUCCESSFUL"} == {remind.get_result(result.id).status for result in results}

@pytest.mark.django_db(transaction=True)
def test_without_a_worker(rocketmq, settings):
    settings.DLEDGER = {"NAME_SERVERS": rocketmq.address}
    remind.enqueue(1)
"""
CONCURRENT_TEST = """
@pytest.mark.django_db(transaction=True)
def test_enqueuing_while_the_worker_runs(rocketmq, rocketmq_worker, settings):
    settings.DLEDGER = {"NAME_SERVERS": rocketmq.address}
    with rocketmq_worker(prepare_worker(app)) as worker:
        results = [remind.enqueue(number) for number in range(30)]
        worker.wait_idle()
    assert {"SUCCESSFUL"} == {remind.get_result(result.id).status for result in results}
"""
TEST_DATABASE_IN_A_FILE = """
DATABASES["default"]["TEST"] = {"NAME": "test.sqlite3"}
"""
FAILING_CHECK = """
from django.core import checks
checks.register(lambda **_: [checks.Error("the shop is closed")])
"""
OWN_SET_UP = """
import django, os
os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
django.setup()
"""


def test_orders_pass_from_forked_web_processes_to_several_workers(example):
    example.append("mysite/wsgi.py", SEND_BEFORE_THE_FORK)
    example.manage("migrate", "--run-syncdb")
    worker = example.worker("mysite.worker:app", "--processes", "2")
    command = "gunicorn mysite.wsgi --preload --workers 2 --bind 127.0.0.1:0 --no-control-socket"
    options = {"cwd": example.folder, "env": os.environ | example.variables}
    with running(
        sys.executable, "-m", *command.split(), stderr=subprocess.STDOUT, **options
    ) as server:
        url = re.search(r"http://[\d.]+:\d+", wait_line(server, "Listening at"))[0]
        worker.expect("handler send_receipt is consuming", times=2)
        for number in range(1, 5):
            assert f'{{"id": {number}}}' == fetch(f"{url}/orders/{number}00", "POST")
            worker.expect(f"order {number} is paid: {number}00 cents")
    worker.process.terminate()
    assert 0 == worker.wait()


def test_only_an_order_that_is_unpaid_after_an_hour_has_a_reminder(example, rocketmq):
    example.manage("migrate", "--run-syncdb")
    example.manage("shell", "-c", PLACE_AN_ORDER + PLACE_AN_ORDER + CANCEL_THE_NEWEST_CHARGE)
    worker = example.worker("mysite.worker:app")
    worker.expect("order 1 is paid")
    rocketmq.clock.advance(hours=1)
    worker.expect("order 2 is still unpaid")
    worker.process.terminate()
    assert 0 == worker.wait()
    assert 1 == len(set(re.findall(r"id=(\w+) path=mail.tasks.remind", worker.output)))


def test_the_admin_finds_retries_and_cancels_tasks(example):
    example.manage("migrate", "--run-syncdb")
    example.manage("shell", "-c", USE_THE_ADMIN)


def test_the_migration_matches_the_model(example):
    example.manage("makemigrations", "--check", "dledger")


def test_the_digest_is_sent_within_a_week(example, rocketmq):
    example.manage("migrate", "--run-syncdb")
    worker = example.worker("mysite.worker:app")
    topic = "periodic-mail-tasks-send_digest"
    rocketmq.assert_delivered(topic, to=topic)
    rocketmq.assert_delivered(topic, tag="tick", to=topic, within=timedelta(days=7))
    worker.expect("sending the weekly digest")


def test_a_task_that_is_enqueued_in_the_shell_runs_in_the_worker(example):
    example.manage("migrate", "--run-syncdb")
    example.manage("shell", "-c", "from mail.tasks import send_digest; send_digest.enqueue()")
    worker = example.worker("mysite.worker:app", "--log-level", "warning")
    worker.expect("sending the weekly digest")
    assert "INFO" not in worker.output


def test_an_application_may_set_django_up_itself_and_is_warned_about_trio(example):
    module = example.folder / "mysite/worker.py"
    module.write_text(OWN_SET_UP + module.read_text())
    worker = example.worker("mysite.worker:app", "--backend", "trio", DJANGO_SETTINGS_MODULE="")
    worker.expect("async handlers cannot use Django's ORM under Trio")
    worker.expect("handler send_receipt is consuming")


@pytest.mark.parametrize(
    ("file", "code", "text"),
    [
        ("mail/handlers.py", "import absent", "No module named 'absent'"),
        ("mysite/settings.py", "import absent", "No module named 'absent'"),
        ("mysite/settings.py", "DLEDGER = {'HOST': 1}", "unknown key 'HOST'"),
        ("orders/models.py", FAILING_CHECK, "the shop is closed"),
    ],
    ids=["handlers", "settings", "key", "check"],
)
def test_a_broken_project_stops_the_worker(example, file, code, text):
    example.append(file, code)
    worker = example.worker("mysite.worker:app")
    assert 1 == worker.wait()
    assert text in worker.output


def test_a_misspelt_settings_module_is_explained(example):
    worker = example.worker("mysite.worker", "--processes", "2", DJANGO_SETTINGS_MODULE="mysite.x")
    assert 2 == worker.wait()
    assert "DJANGO_SETTINGS_MODULE is 'mysite.x', but there is no module" in worker.output


def test_the_manual_quotes_the_example_accurately():
    quotes = [
        code
        for code in read("docs/guide/applications/django.md").blocks("python")
        if re.match(r"# \S+\.py", code)
    ]
    assert quotes
    for quote in quotes:
        name, _, code = quote.partition("\n")
        assert code.strip() in (FOLDER / name.removeprefix("# ")).read_text()


@pytest.mark.parametrize("database", ["in-memory SQLite", "SQLite in a file", "PostgreSQL"])
def test_the_manual_s_test_passes(example, database, request):
    if database == "PostgreSQL":
        example.append("mysite/settings.py", request.getfixturevalue("postgres_settings"))
    elif database == "SQLite in a file":
        example.append("mysite/settings.py", TEST_DATABASE_IN_A_FILE)
    (recipe,) = (
        code
        for code in read("docs/guide/applications/django.md").blocks("python")
        if "def test_" in code
    )
    is_in_memory = database == "in-memory SQLite"
    example.append(
        "test_recipe.py", recipe + MORE_TESTS + ("" if is_in_memory else CONCURRENT_TEST)
    )
    command = [sys.executable, "-m", "pytest", "test_recipe.py"]
    options = {"cwd": example.folder, "env": os.environ | example.variables}
    result = subprocess.run(command, capture_output=True, text=True, **options)
    # A test database that cannot be dropped causes only a warning.
    assert f"= {5 if is_in_memory else 6} passed in " in result.stdout, result.stdout
