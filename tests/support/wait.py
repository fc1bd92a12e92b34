"""Waiting for facts in the Python suites. A test never sleeps for a fixed time instead."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

# In seconds. Long, because other tests run meanwhile.
PATIENCE = 60


def until(what, fact, seconds=PATIENCE):
    """Calls `fact` until it returns something true, and returns that."""
    end = time.monotonic() + seconds
    while not (found := fact()):
        assert time.monotonic() < end, f"not within {seconds} s: {what}"
        time.sleep(0.05)
    return found


@contextlib.contextmanager
def repeating(*calls, pause=0):
    """Repeats each call in a thread of its own, and raises the first error at the end."""

    def repeat(call):
        while not done.wait(pause):
            call()

    done = threading.Event()
    with ThreadPoolExecutor(len(calls)) as threads:
        results = threads.map(repeat, calls)
        try:
            yield
        finally:
            done.set()
        list(results)
