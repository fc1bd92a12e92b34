"""What the tests of the ways to install share. scripts/test-install.sh runs them."""

import functools
import os
import shutil
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
import wait  # noqa: E402
from wait import repeating  # noqa: E402, F401

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ["MINFS_BIN_DIR"])
# The arguments of `run` for an unprivileged account.
NOBODY = {"user": "nobody", "group": "nogroup", "extra_groups": []}

until = functools.partial(wait.until, seconds=120)


def run(*command, code=0, limit=300, **options):
    """Runs a command, and checks its exit code unless that is None. Returns what it printed on stdout."""
    if "input" not in options:
        options.setdefault("stdin", subprocess.DEVNULL)
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, errors="replace", timeout=limit, check=False, **options)
    assert code in (None, done.returncode), f"{words} ended with {done.returncode}:\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


def succeeds(*command, **options):
    words = [str(word) for word in command]
    return subprocess.run(words, capture_output=True, timeout=120, check=False, **options).returncode == 0


def need(how, *programs):
    """Ends the test if a program is missing, and says how to get it."""
    if missing := [program for program in programs if not shutil.which(program)]:
        sys.exit(f"missing: {' '.join(missing)}. {how}")
