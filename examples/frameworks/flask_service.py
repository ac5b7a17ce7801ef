"""A Flask service in which one request at a time changes the stock of an article."""

import os

from flask import Flask

from recipes.errors import RecipeError, http_status
from recipes.sync import HeldLock, Put, Service

PORT = int(os.environ.get("PORT", 8000))

svc = Service("shop")
svc.register(port=PORT)
app = Flask(__name__)


@app.post("/buy/<article>")
@svc.locked("locks/articles/{article}", timeout=5)
def buy(held: HeldLock, article: str) -> tuple[str, int]:
    item = svc.client.get(f"stock/{article}")
    left = int(item.text) if item else 100
    if left == 0:
        return "sold out", 409
    sold = svc.client.txn(when=[held.guard()], then=[Put(f"stock/{article}", str(left - 1))])
    return (f"{left - 1} left", 200) if sold else ("try again", 503)


@app.errorhandler(RecipeError)
@app.errorhandler(ExceptionGroup)
def retry_later(error: Exception) -> tuple[str, int, dict[str, str]]:
    if (status := http_status(error)) is None:
        raise error
    return "try again", status, {"Retry-After": "5"}


if __name__ == "__main__":
    with svc:
        app.run(port=PORT)
