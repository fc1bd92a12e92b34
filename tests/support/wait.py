"""Waiting for facts in the Python suites. A test never sleeps for a fixed time instead."""

import time

# In seconds. Long, because other tests run meanwhile.
PATIENCE = 60


def until(what, fact, seconds=PATIENCE):
    """Calls `fact` until it returns something true, and returns that."""
    end = time.monotonic() + seconds
    while not (found := fact()):
        assert time.monotonic() < end, f"not within {seconds} s: {what}"
        time.sleep(0.05)
    return found
