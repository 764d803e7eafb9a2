"""A Flask app that reads feature flags from memory."""

import stentor
from flask import Flask

CHECKOUT = "/shop/flags/checkout"


def parse_flag(value: bytes) -> bool:
    """Raises an exception for a typo, so that the flag keeps its last good value."""
    return {b"true": True, b"false": False}[value]


app = Flask(__name__)
flags = stentor.Client.from_env().copy(prefix="/shop/flags/", decode=parse_flag)


@app.get("/")
def checkout() -> str:
    return "new checkout\n" if flags[CHECKOUT] else "old checkout\n"


@app.get("/ready")
def ready() -> tuple[str, int]:
    # A process that starts after a typo has no good value.
    is_ready = flags.status.is_ready(grace=300) and CHECKOUT in flags
    return ("ready\n", 200) if is_ready else ("no current flags\n", 503)
