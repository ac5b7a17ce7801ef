"""The directory that :mod:`tests.support.as_user` puts on the path of child processes."""
