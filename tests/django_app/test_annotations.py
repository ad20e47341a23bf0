"""The type hints of a task are not needed, so they may be written just for type checkers."""

from tests.django_app.projects import Project

TASK = """
@task
def weigh(parcel: Parcel) -> list[Grams]:
    return [parcel]
"""
SCRIPT = """
from orders.tasks import weigh
from tidelog.django import harness

with harness() as h:
    weigh.enqueue(7)
    h.run_until_idle()
    print("weighed", *(job.output_value for job in h.jobs()))
"""


def test_a_task_may_name_classes_that_are_not_imported(tmp_path):
    project = Project.shop(tmp_path, DEBUG=False)
    project.write("orders/tasks.py", (project.folder / "orders/tasks.py").read_text() + TASK)
    project.write("check.py", SCRIPT)
    assert "weighed [7]" in project.run("python manage.py shell -c 'import check'")
