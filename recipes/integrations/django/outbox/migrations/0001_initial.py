"""Creates the tables of the outbox and the inbox."""

from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc]
    """The first migration."""

    initial = True

    operations = (
        migrations.CreateModel(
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
        migrations.CreateModel(
            name="OutboxId",
            fields=[
                ("slot", models.IntegerField(primary_key=True, serialize=False)),
                ("id", models.CharField(max_length=64)),
            ],
            options={"db_table": "kvserver_outbox_id", "default_permissions": ()},
        ),
        migrations.CreateModel(
            name="InboxClaim",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("expires_ms", models.BigIntegerField(db_index=True)),
            ],
            options={"db_table": "kvserver_inbox", "default_permissions": ()},
        ),
    )
