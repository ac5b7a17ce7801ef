"""A rule and a trigger that an application may add to an outbox's table on PostgreSQL."""

ARCHIVE_BY_RULE = """
CREATE TABLE archive (seq bigint);
CREATE RULE archive AS ON DELETE TO {table} DO ALSO INSERT INTO archive VALUES (OLD.seq)
"""

RAISE_AT_EVERY_WRITE = """
CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'the trigger has fired'; END$$;
CREATE TRIGGER reject BEFORE INSERT OR UPDATE OR DELETE ON {table} FOR EACH STATEMENT EXECUTE FUNCTION reject()
"""
