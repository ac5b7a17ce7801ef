"""The machinery of the command line: flags, settings, the connection, printers and exit codes."""
