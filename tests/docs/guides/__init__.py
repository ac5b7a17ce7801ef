"""The how-to guides, followed as printed on machines that are containers with a systemd of their own."""
