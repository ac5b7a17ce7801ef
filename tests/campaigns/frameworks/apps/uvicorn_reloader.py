"""Runs uvicorn's reloader from a program that has already imported the application, and so started its service."""

import uvicorn

from tests.campaigns.frameworks.apps import django_shop
from tests.campaigns.frameworks.apps.slow_task import PORT

if __name__ == "__main__":
    uvicorn.run(f"{django_shop.__name__}:app", host="127.0.0.1", port=PORT, reload=True)
