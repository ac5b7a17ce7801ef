"""Creates the tables of the outbox and the inbox."""

from typing import Any

from django.db import migrations, models


class CreateTransactionalModel(migrations.CreateModel):  # type: ignore[misc]
    """A ``CreateModel`` that selects InnoDB on MariaDB, whose default storage engine may lack transactions."""

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        """Create the table."""
        super().database_forwards(app_label, schema_editor, from_state, to_state)
        model = to_state.apps.get_model(app_label, self.name)
        connection = schema_editor.connection
        if connection.vendor == "mysql" and self.allow_migrate_model(connection.alias, model):
            schema_editor.execute(f"ALTER TABLE {schema_editor.quote_name(model._meta.db_table)} ENGINE=InnoDB")


class Migration(migrations.Migration):  # type: ignore[misc]
    """The first migration."""

    initial = True

    operations = (
        CreateTransactionalModel(
            name="OutboxRow",
            fields=[
                ("seq", models.BigAutoField(primary_key=True, serialize=False)),
                ("id", models.CharField(max_length=64)),
                ("destination", models.CharField(max_length=32)),
                ("lane", models.CharField(max_length=32)),
                ("envelope", models.TextField()),
                ("payload", models.BinaryField()),
                ("size", models.IntegerField()),
                ("created_ms", models.BigIntegerField()),
            ],
            options={
                "db_table": "kvserver_outbox",
                "default_permissions": (),
                "indexes": [models.Index(fields=["id"], name="kvserver_outbox_by_id")],
            },
        ),
        CreateTransactionalModel(
            name="OutboxId",
            fields=[
                ("slot", models.IntegerField(primary_key=True, serialize=False)),
                ("id", models.CharField(max_length=64)),
            ],
            options={"db_table": "kvserver_outbox_id", "default_permissions": ()},
        ),
        CreateTransactionalModel(
            name="InboxClaim",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("expires_ms", models.BigIntegerField(db_index=True)),
            ],
            options={"db_table": "kvserver_inbox", "default_permissions": ()},
        ),
    )
