"""Records what two mounts and S3 read and write, while mounts are killed and frozen and leaders die. scripts/faults.sh runs it.

A register is a file with a rising number. A ledger is a directory of numbered files, written in order.
Only a change that was not synced may be lost, and only by a fault of its own mount.
"""

import bisect
import collections
import itertools
import os
import random
import signal
import threading
from time import monotonic

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from harness import Mount, ask, check, main, opened, remote, sync, together, write_durably

SECONDS, SEED = int(os.environ["MINFS_FAULT_SECONDS"]), int(os.environ["MINFS_FAULT_SEED"])
S3, DIRECTORIES = 2, 6
REGISTERS = [f"{directory}/{name}" for directory in range(DIRECTORIES) for name in "ab"]
# Seconds around a fault of a mount in which its queue may be lost, and its calls may fail.
MARGIN = 5

Call = collections.namedtuple("Call", "door name began ended value synced error")


def content(number):
    return b"%09d\n" % number * (3000 if number % 7 == 0 else 1)


class History:
    def __init__(self, top):
        self.top, self.done, self.numbers = top, threading.Event(), itertools.count(1)
        self.mounts = [Mount(remote(top)), Mount(remote(top))]
        self.s3 = boto3.client("s3", config=Config(retries={"total_max_attempts": 1}, proxies={}))
        self.turns = {name: threading.Lock() for name in REGISTERS}
        self.open_ledgers = ["ledgers-0", "ledgers-1"]
        self.reads, self.writes, self.ledgers, self.faults = [], [], [], []

    def record(self, calls, door, name, work, value=None, synced=False):
        began, error = monotonic(), None
        try:
            value = work() if value is None else (work(), value)[1]
        except (OSError, BotoCoreError, ClientError) as failure:
            error = repr(failure)
        calls.append(Call(door, name, began, monotonic(), value, synced, error))

    def read(self, door, name):
        if door == S3:
            return self.s3.get_object(Bucket=self.top.name, Key=name)["Body"].read()[:9]
        return (self.mounts[door].path / name).read_bytes()[:9]

    def write(self, door, name, number, synced):
        if door == S3:
            self.s3.put_object(Bucket=self.top.name, Key=name, Body=content(number))
            return
        path = self.mounts[door].path / name
        if number % 5 == 0:
            with opened(path, os.O_WRONLY) as file:
                os.write(file, content(number))
        else:
            path.with_name(f"new-{number}").write_bytes(content(number))
            path.with_name(f"new-{number}").rename(path)
        if synced:
            sync(path.parent)

    def reader(self, door, dice):
        while not self.done.wait(0.3 if door == S3 else 0.01):
            # Half of the directories are seldom read, so that they get write leases.
            name = dice.choice(REGISTERS if dice.random() < 0.01 else REGISTERS[:DIRECTORIES])
            self.record(self.reads, door, name, lambda name=name: self.read(door, name))

    def writer(self, door, dice):
        while not self.done.wait(dice.uniform(0, 2)):
            name = dice.choice(REGISTERS)
            with self.turns[name]:
                for number in itertools.islice(self.numbers, 1 if door == S3 else dice.choice([1, 8])):
                    synced = door == S3 or dice.random() < 0.2
                    self.record(self.writes, door, name, lambda it=(name, number, synced): self.write(door, *it), number, synced)
            other = dice.randrange(3)
            self.record(self.reads, other, name, lambda it=(other, name): self.read(*it))

    def ledger(self, door, dice):
        def work(path, synced):
            path.mkdir()
            for n in range(40):
                (path / str(n)).write_bytes(content(n))
                if dice.random() < 0.05:
                    sync(path)
                    synced.append(n + 1)
                self.done.wait(dice.choice([0, 0, 0.3]))

        while not self.done.wait(0.1):
            name, synced = f"ledgers-{door}/{next(self.numbers)}", [0]
            self.open_ledgers[door] = name
            self.record(self.ledgers, door, name, lambda it=(self.mounts[door].path / name, synced): work(*it), synced)

    def look_at_ledger(self, door):
        """The other mount meets the write lease of one that does not answer."""
        path = self.mounts[1 - door].path / self.open_ledgers[door]
        self.record(self.reads, 1 - door, path.name, lambda: list(path.glob("*")))

    def nemesis(self, dice):
        end, kinds = monotonic() + SECONDS, itertools.cycle(["kill", "pause", "leader", "freeze", "dataserver"])
        try:
            while not self.done.wait(dice.uniform(3, 15)) and monotonic() < end:
                kind, door, began = next(kinds), dice.randrange(2), monotonic()
                if kind == "kill":
                    self.mounts[door].kill()
                    self.look_at_ledger(door)
                    self.mounts[door] = Mount(remote(self.top))
                elif kind == "leader":
                    ask("kill-leader")
                elif kind == "dataserver":
                    ask(f"kill-dataserver {door}")
                    self.done.wait(2)
                    ask(f"start-dataserver {door}")
                else:
                    self.mounts[door].process.send_signal(signal.SIGSTOP)
                    if kind == "freeze":
                        self.look_at_ledger(door)
                    self.done.wait(dice.uniform(0.5, 5))
                    self.mounts[door].process.send_signal(signal.SIGCONT)
                self.faults.append((kind, door, began, monotonic()))
        finally:
            self.done.set()

    def is_hit(self, call, kinds=("kill", "freeze")):
        own = (fault for fault in self.faults if fault[0] in kinds and fault[1] == call.door)
        return any(call.began < ended + MARGIN and began - MARGIN < call.ended for _, _, began, ended in own)

    def check_registers(self):
        for name in REGISTERS:
            writes = [it for it in self.writes if it.name == name]
            # A write that has failed may happen at any later time.
            failed, written = {it.value for it in writes if it.error}, {0} | {it.value for it in writes}
            safe = [it for it in writes if not it.error and (it.synced or not self.is_hit(it))]
            for read in (it for it in self.reads if it.name == name and not it.error):
                assert read.value and int(read.value) in written, f"never written: {read}"
                before = bisect.bisect(safe, read.began, key=lambda it: it.ended)
                is_fresh = not before or int(read.value) >= safe[before - 1].value or int(read.value) in failed
                assert is_fresh, f"stale or lost: {read} after {safe[before - 1]}; {self.faults}"

    def check_ledgers(self):
        """Returns how many have lost their end."""
        short = 0
        for call in self.ledgers:
            found = {int(path.name): path.read_bytes() for path in (self.top / call.name).glob("*")}
            whole = next(n for n in itertools.count() if found.get(n) != content(n))
            assert whole >= (call.value[-1] if call.error or self.is_hit(call) else 40), f"lost: only {whole} of {call}"
            # After a freeze, the program goes on in a new session.
            assert self.is_hit(call, ["freeze"]) or all(n <= whole for n in found), f"no prefix: {sorted(found)} of {call}"
            short += whole < 40
        return short


@check
def histories(a, b):
    for name in [*map(str, range(DIRECTORIES)), "ledgers-0", "ledgers-1"]:
        (a / name).mkdir()
    for name in REGISTERS:
        write_durably(a / name, content(0))
    it = History(a)
    roles = [(role, door) for role in (it.reader, it.writer, it.ledger) for door in range(2 if role == it.ledger else 3)]
    work = [lambda n=n, role=role, door=door: role(door, random.Random(SEED * 10 + n)) for n, (role, door) in enumerate(roles)]
    together(lambda: it.nemesis(random.Random(SEED)), *work)
    for door, name in itertools.product(range(3), REGISTERS):
        it.record(it.reads, door, name, lambda door=door, name=name: it.read(door, name))
    it.check_registers()
    short = it.check_ledgers()
    # A loss is reported by the next sync of its directory, however late that comes.
    failed = [call for call in it.reads + it.writes if call.error and call.door != S3 and not call.synced and not it.is_hit(call)]
    assert not failed, (failed[:5], it.faults)
    for mount in it.mounts:
        mount.kill()
    reads, writes = (sum(not call.error for call in calls) for calls in (it.reads, it.writes))
    assert reads > SECONDS and writes > 0 and it.faults
    longest = max(call.ended - call.began for call in it.reads + it.writes if not it.is_hit(call))
    faults = dict(collections.Counter(kind for kind, *_ in it.faults))
    return f"{reads} reads, {writes} writes, {len(it.ledgers)} ledgers ({short} cut short); {faults}; longest wait {longest:.1f} s"


main()
