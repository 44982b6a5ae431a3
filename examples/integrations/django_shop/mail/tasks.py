from django.tasks import task


@task(priority=10)
def remind(customer: str) -> None:
    print(f"reminding {customer}")
