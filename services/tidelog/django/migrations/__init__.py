"""Django's record of the permissions. Tidelog has its own migrations, which `schemas.py` runs."""
