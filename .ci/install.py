"""Installs requirements into the running Python, at the versions in ``constraints.txt``. Takes pip's arguments.

uv takes seconds where pip takes minutes, but does not read pip's configuration. It is given the settings that select a
mirror. If it still fails, for example without pip's keyring, pip does the installation.
"""

import ast
import os
import subprocess
import sys
from pathlib import Path

# The path is relative, because uv splits the value of --build-constraints at spaces, which an absolute path may
# contain.
CONSTRAINTS = os.path.relpath(Path(__file__).with_name("constraints.txt"))

PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
UV = [sys.executable, "-m", "uv", "pip"]
INSTALL = ["install", "--quiet", "--constraint", CONSTRAINTS]

UV_VARIABLES = {
    "index-url": "UV_INDEX_URL",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "trusted-host": "UV_INSECURE_HOST",
    "no-index": "UV_OFFLINE",
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
    "proxy": "ALL_PROXY",
}
"""The environment variable that replaces each of pip's settings."""


def uv_environment() -> dict[str, str]:
    """Return the environment, with pip's settings as the defaults of uv's variables."""
    listing = subprocess.check_output([*PIP, "config", "list"], text=True)
    settings = dict(line.split("=", 1) for line in listing.splitlines() if "=" in line)
    defaults = {}
    # As in pip, the later sections take precedence.
    for section in ("global", "install", ":env:"):
        for setting, variable in UV_VARIABLES.items():
            if quoted := settings.get(f"{section}.{setting}"):
                defaults[variable] = ast.literal_eval(quoted).strip().replace("\n", " ")
    return {**defaults, **os.environ}


def main(requirements: list[str]) -> int:
    """Return the exit code of the installer."""
    options = ["--python", sys.executable, "--build-constraints", CONSTRAINTS]
    # If Python may not write bytecode, compile it at install time. Otherwise every process would compile its imports
    # again.
    if sys.dont_write_bytecode:
        options.append("--compile-bytecode")
    has_uv = subprocess.call([*PIP, *INSTALL, "uv"]) == 0
    if has_uv and subprocess.call([*UV, *INSTALL, *options, *requirements], env=uv_environment()) == 0:
        return 0
    print("The installation with uv failed. Trying pip, which is slower.", file=sys.stderr)
    return subprocess.call([*PIP, *INSTALL, *requirements])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
