"""Creates the table of the fence."""

from typing import Any

from django.db import migrations, models


def use_row_locks(_apps: object, schema_editor: Any) -> None:
    """Switch the table to InnoDB on MySQL and MariaDB, whose default storage engine may lack transactions."""
    if schema_editor.connection.vendor == "mysql":
        schema_editor.execute("ALTER TABLE kvserver_fence ENGINE=InnoDB")


class Migration(migrations.Migration):  # type: ignore[misc]
    """Creates the fence's table. It changes no existing table."""

    initial = True

    operations = (
        migrations.CreateModel(
            name="FenceRow",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("token", models.BigIntegerField()),
            ],
            options={"db_table": "kvserver_fence", "default_permissions": ()},
        ),
        migrations.RunPython(use_row_locks, migrations.RunPython.noop, atomic=False, hints={"model_name": "fencerow"}),
    )
