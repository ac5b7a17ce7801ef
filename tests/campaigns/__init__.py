"""Long seeded campaigns. Each has its own command, and a short form in ``test_*.py`` that ``make test-slow`` runs."""
