#!/usr/bin/env python3
"""Runs a command, and ends with the names of the steps and tests that have failed, and of those that did not run.

  scripts/checks/tally.py COMMAND [ARGUMENT...]

Whatever leaves something out appends a line `NAME<tab>REASON` to the file that MINFS_SKIPS names (tests/support/skip.rs).
Rust's test harness prints "ok" for such a test, so its output is corrected here. Ignored and failed tests are
found in that output. A step that fails appends its name to the file that MINFS_FAILURES names (steps.sh).
"""

import contextlib
import os
import re
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

# The ignored tests that `scripts/test.sh --all` runs. All others belong to `--long`.
NEEDS_TOOL = re.compile("::with_(root|rsync)_")


def lines_of(process: subprocess.Popen[bytes]) -> Iterator[str]:
    """Ends with the process, also if a server that it has left keeps the pipe open."""
    assert process.stdout
    rest = b""
    while True:
        has_ended = process.poll() is not None
        if select.select([process.stdout], [], [], 0 if has_ended else 1)[0]:
            if not (read := os.read(process.stdout.fileno(), 1 << 16)):
                break
            *lines, rest = (rest + read).split(b"\n")
            yield from (line.decode(errors="replace") for line in lines)
        elif has_ended:
            break
    if rest:
        yield rest.decode(errors="replace")


class Tally:
    """What has run and what has not, in any number of commands."""

    def __init__(self) -> None:
        self.began = time.monotonic()
        self.file = tempfile.NamedTemporaryFile("a", buffering=1, prefix="minfs-skips-")
        self.failed_steps = tempfile.NamedTemporaryFile("r", prefix="minfs-failures-")
        self.failed_tests: list[str] = []
        # What each failed Rust test has printed.
        self.outputs: dict[str, list[str]] = {}
        # The Rust tests that were started.
        self.ran: list[str] = []
        self.ignored: list[str] = []

    def skip(self, name: str, why: str) -> None:
        self.file.write(f"{name}\t{why}\n")

    def skips(self) -> list[tuple[str, str]]:
        return [line.partition("\t")[::2] for line in Path(self.file.name).read_text().splitlines()]

    def corrected(self, lines: Iterator[str]) -> Iterator[str]:
        test, skipped = None, 0
        output: list[str] | None = None
        for line in lines:
            if found := re.fullmatch(r"---- (\S+) stdout ----|failures:", line):
                output = self.outputs.setdefault(found[1], []) if found[1] else None
            elif output is not None and line.strip():
                output.append(line)
            # With one thread, the output of a test stands between its name and its result.
            result = line
            if re.fullmatch(r"running \d+ tests?", line):
                skipped = 0
            elif found := re.search(r"\btest (\S+|.* \(line \d+\))(?: - should panic| - compile(?: fail)?)? \.\.\. (.*)", line):
                test, result = found.groups()
                (self.ignored if result.startswith("ignored") else self.ran).append(test)
            elif skipped and (found := re.match(r"(test result: \w+\.) (\d+) passed;(.*)", line)):
                line = f"{found[1]} {int(found[2]) - skipped} passed; {skipped} skipped;{found[3]}"
            if result == "FAILED" and test:
                self.failed_tests.append(test)
            if result == "ok" and test and (why := dict(self.skips()).get(test)):
                line, test, skipped = f"{line.removesuffix('ok')}SKIPPED: {why}", None, skipped + 1
            yield line

    def run(self, command: Sequence[str]) -> int:
        """Returns the exit code. A signal ends the command with all its processes, and then this program."""
        environment = os.environ | {"MINFS_SKIPS": self.file.name, "MINFS_FAILURES": self.failed_steps.name, "PYTHONUNBUFFERED": "1"}
        signals: list[int] = []
        groups: list[int] = []

        def signal_all(number: int) -> None:
            for group in groups:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(group, number)

        def stop(number: int, _: object) -> None:
            signals.append(number)
            signal_all(number)

        # The handlers come first. In a background job SIGINT is ignored, and the command would inherit that.
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, stop)
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
            signal.signal(signal.SIGHUP, stop)
        # In its own process group, each of its processes gets a signal exactly once, whoever has sent it to whom.
        process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True)
        groups.append(process.pid)
        if signals:
            signal_all(signals[0])
        try:
            for line in self.corrected(lines_of(process)):
                print(line, flush=True)
            code = process.wait()
        finally:
            # The background jobs of a shell ignore SIGINT.
            signal_all(signal.SIGTERM)
        if signals:
            sys.exit(128 + signals[0])
        return code if code >= 0 else 128 - code

    def report(self, passed: bool) -> None:
        left = [(test, "left to scripts/test.sh " + ("--all" if NEEDS_TOOL.search(test) else "--long")) for test in self.ignored if test not in self.ran]
        skips = dict.fromkeys(left + self.skips())
        print()
        for reason in dict.fromkeys(why for _, why in skips):
            names = [name for name, why in skips if why == reason]
            print(f"SKIPPED {len(names)}, {reason}: {', '.join(names)}")
        # A long log is often cut to its end, so the causes are repeated there.
        for test, output in self.outputs.items():
            panic = next((number for number, line in enumerate(output) if " panicked at " in line), max(len(output) - 6, 0))
            # A Python suite states its cause last. That of a mount does so before the panic, and before the logs of its mounts.
            failure = next((number for number, line in enumerate(output[:panic]) if line.startswith(("FAIL: ", "ERROR: "))), panic)
            cause = output[panic : panic + 6] + output[panic + 6 :][-40:] + output[failure:panic][:30]
            print(f"{test} has printed:", *(f"    {line[:300]}" for line in cause), sep="\n")
        for step in self.failed_steps.read().splitlines():
            print(f"FAILED step: {step}")
        for test in self.failed_tests:
            print(f"FAILED test: {test}")
        count = len({name for name, _ in skips})
        print(f"{'Passed' if passed else 'FAILED'} in {time.monotonic() - self.began:.0f} s; {count} skipped.")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    tally = Tally()
    status = tally.run(sys.argv[1:])
    tally.report(status == 0)
    sys.exit(status)
