"""The blocking service in a Flask application: started at import, or around ``app.run()`` as in the guide."""

import sys

from flask import Flask

from tests.campaigns.frameworks.apps.blocking_shop import svc
from tests.campaigns.frameworks.apps.slow_task import PORT, VERSION

app = Flask(__name__)


@app.get("/")
def version() -> str:
    return VERSION


if __name__ == "__main__":
    with svc:
        app.run(host="127.0.0.1", port=PORT, debug="--debug" in sys.argv, use_debugger=False)
else:
    svc.start()
