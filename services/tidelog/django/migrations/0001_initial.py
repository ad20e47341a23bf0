"""Records the model that has the permissions. It creates no table."""

from django.db import migrations, models

from tidelog.django.models import PERMISSIONS


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            name="Dashboard",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                )
            ],
            options={
                "managed": False,
                "base_manager_name": "objects",
                "default_permissions": (),
                "permissions": PERMISSIONS,
            },
        ),
    )
