"""Lets `unittest` run the suites whose tests are plain functions."""

import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor


class Function(unittest.TestCase):
    def __init__(self, name, function):
        super().__init__()
        self.name = name
        self.function = function

    def __str__(self):
        return self.name

    def runTest(self):
        began = time.monotonic()
        counts = self.function()
        print(f"ok {self} ({time.monotonic() - began:.1f} s)" + (f": {counts}" if counts else ""), flush=True)


def all_pass(functions, at_once=1):
    """Runs the functions, which are given by their names, and prints what each returns. An empty selection fails."""
    tests = [Function(name, function) for name, function in functions.items()]

    def in_threads(result):
        with ThreadPoolExecutor(at_once) as pool:
            list(pool.map(lambda test: test(result), tests))

    runner = unittest.TextTestRunner(sys.stdout, verbosity=0, warnings="ignore")
    # Only the main thread can set signal handlers, so tests that run one at a time stay there.
    return runner.run(in_threads if at_once > 1 else unittest.TestSuite(tests)).wasSuccessful() and bool(tests)
