import multiprocessing
import os

import django
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
    if django.VERSION < (6,):  # its `test --parallel` refuses Python's default
        multiprocessing.set_start_method("fork")
    execute_from_command_line()
