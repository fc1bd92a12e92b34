"""A real `minfs server` with a clock that the test sets, and two users who each have all four doors."""

import contextlib
import json
import mmap
import os
import subprocess
import time
from datetime import UTC, datetime

import botocore.auth
import doors
import servers
from wait import until

USERS = ["anna", "bert"]
MINUTE = 60_000


class Clock:
    """Shifts the clocks of all programs, with `tests/faults/preload.c`. Times are in milliseconds."""

    def __init__(self):
        self.dir = servers.local_tree({"server": bytes(40), "clients": bytes(40)})
        self.library = servers.WORK / "preload.so"
        if not self.library.exists():
            source = servers.ROOT / "tests/faults/preload.c"
            subprocess.run(["cc", "-std=c23", "-shared", "-fPIC", "-o", self.library, source, "-ldl"], check=True)
        self.server, self.clients = self.orders("server"), self.orders("clients")
        botocore.auth.get_current_datetime = lambda: datetime.fromtimestamp(self.now() / 1000, UTC)
        self.advance(self.to_next_minute())

    def orders(self, name):
        with open(self.dir / name, "r+b") as file:
            return memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    def environment(self, name):
        return {"LD_PRELOAD": str(self.library), "MINFS_FAULTS_PRELOAD": str(self.dir / name)}

    def now(self):
        return time.time_ns() // 10**6 + self.server[0]

    def to_next_minute(self):
        return MINUTE - self.now() % MINUTE

    def advance(self, ms):
        self.server[0] += ms
        self.clients[0] += ms

    def serve(self, ms):
        """The history ages only by the server's monotonic clock. A jump of that clock ends the sessions of mounts."""
        self.advance(ms)
        self.server[4] += ms


class Command(doors.Command):
    """The `minfs` command of one user."""

    def __init__(self, options, environment):
        self.server, self.options, self.environment = self, options, servers.ENVIRONMENT | environment

    def start(self, *arguments, **streams):
        command = [servers.PROGRAMS / "minfs", *self.options, *map(str, arguments)]
        return subprocess.Popen(command, env=self.environment, **streams)

    def attempt(self, *arguments, content=b""):
        process = self.start(*arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output = process.communicate(content, timeout=servers.PATIENCE)
        return subprocess.CompletedProcess(arguments, process.returncode, *output)

    def answer(self, *arguments):
        """The exit code and the JSON document."""
        done = self.attempt("--json", *arguments)
        return done.returncode, json.loads(done.stdout)


class User:
    def __init__(self, office, name):
        self.name, self.key = name, office.server.add_user(name, "administer /")
        token = office.server.minfs("user", "token", name).decode().strip()
        self.command = Command(office.server.options, office.environment | {"MINFS_TOKEN": token})
        self.mount = doors.Mount(servers.local_tree({}))

    def sign_in(self, server):
        self.s3, self.console = doors.S3(server.said["S3"], self.key), doors.Console(server.url, self.key)


class Office:
    """`command` and the mount at `view` belong to neither user, and only look."""

    def __init__(self, bug):
        self.clock, self.mounts, self.view = Clock(), {}, str(servers.local_tree({}))
        self.environment = self.clock.environment("clients") | {"MINFS_PLANTED_BUG": bug}
        self.server = servers.Standalone(**self.environment | self.clock.environment("server"))
        self.command = Command(self.server.options, self.environment)
        self.users = [User(self, name) for name in USERS]

    def open(self):
        with open(servers.WORK / "servers.log", "a") as log:
            self.mounts[self.view] = self.command.start("mount", "--read-only", self.view, stdout=log, stderr=log)
            for user in self.users:
                self.mounts[user.mount.point] = user.command.start("mount", user.mount.point, stdout=log, stderr=log)
                user.sign_in(self.server)
        until("the mounts are ready", lambda: all(map(os.path.ismount, self.mounts)))

    def unmount(self):
        for process in self.mounts.values():
            process.terminate()
        while self.mounts:
            self.mounts.popitem()[1].wait(servers.PATIENCE)

    @contextlib.contextmanager
    def closed(self):
        """For `Clock.serve`."""
        self.unmount()
        yield
        until("the DataServer is alive", lambda: all(it["alive"] for it in self.command.answer("cluster")[1]["data_servers"]))
        self.open()

    def close(self):
        try:
            self.unmount()
        finally:
            self.server.kill()
