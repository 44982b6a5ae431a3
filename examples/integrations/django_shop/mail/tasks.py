from django.tasks import task


@task(priority=10)
def remind(customer: str) -> None:
    print(f"reminding {customer}")


@task
def send_digest() -> None:
    print("sending the weekly digest")
