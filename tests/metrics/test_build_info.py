"""The role in `tidelog_build_info`."""

import subprocess
import sys

PROGRAM = """
import sys
import tidelog.monitor.app
from prometheus_client import generate_latest
from tidelog.metrics.serving import serve

def print_role():
    lines = generate_latest().decode().splitlines()
    print(*(line for line in lines if line.startswith("tidelog_build_info")))

print_role()
serve("127.0.0.1", int(sys.argv[1]), "worker")
print_role()
"""


def test_a_worker_keeps_its_role_although_its_application_imports_the_dashboard(free_port):
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM, str(free_port)], text=True, timeout=120)
    assert [line.split('"')[1] for line in printed.splitlines()] == ["monitor", "worker"]
