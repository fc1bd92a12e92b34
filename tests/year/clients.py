"""The clients that write all year, and the ledger of what they were promised."""

import contextlib
import datetime
import hashlib
import os
import random
import subprocess
import threading

import grpc

# What a path may be after a write that is not atomic has failed.
ANYTHING = "anything"
# It is in each file, so a search finds plaintext on a disk.
SECRET = b"the-private-words-of-the-site"
BLOCK = 4 << 20
SIZES = [0, 100, 5000, 5000, 40_000, 40_000, 100_000, 300_000, 300_000, 700_000]
FILES_IN_A_CHAPTER = 6


def digest(content):
    return None if content is None else hashlib.md5(content).hexdigest()


def content_of(dice, size=None):
    size = size or (BLOCK + 70_000 if dice.random() < 0.02 else dice.choice(SIZES))
    return (SECRET + dice.randbytes(size))[:size]


class Ledger:
    def __init__(self):
        # The digests that each path may have. None: it may be missing.
        self.files = {}
        # The digest of each locked version, by its key and its id.
        self.versions = {}
        # From the start of the last backup on, an acknowledged write may burn.
        self.is_final = True

    @contextlib.contextmanager
    def change(self, path, content, is_atomic=True):
        self.files.setdefault(path, {None}).add(digest(content) if is_atomic else ANYTHING)
        yield
        if self.is_final:
            self.files[path] = {digest(content)}

    def compare(self, reader, found):
        """`found` has the digest of each file by its path."""
        wrong = [
            (path, found.get(path), self.files.get(path))
            for path in self.files.keys() | {path for path in found if not path.endswith(".tmp")}
            if not {found.get(path), ANYTHING} & self.files.get(path, set())
        ]
        assert not wrong, f"{reader}: {len(wrong)} files differ (path, found, allowed): {sorted(wrong, key=str)[:5]}"


class Writer(threading.Thread):
    """Creates, replaces and deletes files in a directory of its own. It leaves a file alone after a failure, since that write may still come."""

    def __init__(self, name, site):
        super().__init__(name=name, daemon=True)
        self.site, self.ledger, self.dice = site, site.ledger, random.Random(f"{site.seed} {name}")
        self.paths, self.made, self.acknowledged, self.failures = [], 0, 0, []
        # Whoever holds it keeps the writer still.
        self.turn = threading.Lock()

    def run(self):
        while not self.site.has_ended.wait(self.dice.uniform(0.2, 0.8)):
            with self.turn:
                try:
                    self.step()
                    self.acknowledged += 1
                except Exception as error:
                    self.failures.append(f"{self.name}: {error}"[:400])

    def content(self):
        return content_of(self.dice)

    def new_path(self):
        self.made += 1
        return f"/work/{self.name}/{self.site.chapter}-{self.made}"

    def step(self):
        recent = [path for path in self.paths if f"/{self.site.chapter}-" in path]
        if len(recent) < FILES_IN_A_CHAPTER:
            path, content = self.new_path(), self.content()
        else:
            path = self.dice.choice(self.paths if self.dice.random() < 0.05 else recent)
            content = None if self.dice.random() < 0.3 else self.content()
            self.paths.remove(path)
        with self.ledger.change(path, content, not isinstance(self, OldContract)):
            self.delete(path) if content is None else self.put(path, content)
        self.paths += [] if content is None else [path]


class Command(Writer):
    def __init__(self, name, site, program):
        super().__init__(name, site)
        self.program = program

    def call(self, *arguments, content=b""):
        done = subprocess.run([self.program(), *self.site.options, *arguments], input=content, capture_output=True, timeout=300, check=False)
        assert done.returncode == 0, done.stderr.decode()

    def put(self, path, content):
        self.call("put", "-", path, content=content)

    def delete(self, path):
        self.call("rm", path)


class Mount(Writer):
    """Also changes a file in place, as a database does."""

    def __init__(self, name, site):
        super().__init__(name, site)
        self.point, self.process, self.database = site.work / name, None, None
        self.point.mkdir()

    def mount(self):
        with open(self.site.work / f"{self.name}.log", "a") as log:
            self.process = subprocess.Popen([self.site.program, *self.site.options, "mount", self.point], stdout=subprocess.PIPE, stderr=log)
        assert self.process.stdout.readline(), f"{self.name} does not start"

    def unmount(self):
        self.process.kill()
        self.process.wait()
        # Its watchdog may be faster.
        subprocess.run(["umount", "--lazy", self.point], capture_output=True, check=False)

    @contextlib.contextmanager
    def flushed(self, path, flags):
        file = os.open(f"{self.point}{path}", flags)
        try:
            yield file
            os.fsync(file)
        finally:
            os.close(file)

    def put(self, path, content):
        with self.flushed(f"{path}.tmp", os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as file:
            assert os.write(file, content) == len(content)
        with self.flushed(os.path.dirname(path), os.O_RDONLY):
            os.rename(f"{self.point}{path}.tmp", f"{self.point}{path}")

    def delete(self, path):
        with self.flushed(os.path.dirname(path), os.O_RDONLY):
            os.remove(f"{self.point}{path}")

    def step(self):
        if self.dice.random() < 0.7:
            return super().step()
        known, self.database = self.database, None
        if known:
            path, old = known
            offset, page = self.dice.randrange(len(old) // 4096 + 1) * 4096, content_of(self.dice, 4096)
            content = old[:offset] + page + old[offset + 4096 :]
            with self.ledger.change(path, content), self.flushed(path, os.O_WRONLY) as file:
                os.pwrite(file, page, offset)
        else:
            path, content = self.new_path(), content_of(self.dice, 1 << 20)
            with self.ledger.change(path, content):
                self.put(path, content)
        self.database = path, content
        return None


class S3(Writer):
    """Also adds locked versions to the bucket `vault`."""

    def put(self, path, content):
        self.site.s3().put_object(Bucket="work", Key=path.removeprefix("/work/"), Body=content)

    def delete(self, path):
        self.site.s3().delete_object(Bucket="work", Key=path.removeprefix("/work/"))

    def step(self):
        if self.dice.random() < 0.8:
            return super().step()
        key, content = f"report-{self.dice.randrange(3)}", self.content()
        end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=30)
        answer = self.site.s3().put_object(Bucket="vault", Key=key, Body=content, ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=end)
        if self.ledger.is_final:
            self.ledger.versions[key, answer["VersionId"]] = digest(content)
        return None


class OldContract(Writer):
    """The calls of the Java SDK."""

    def __init__(self, name, site):
        super().__init__(name, site)
        self.meta, meta = grpc.protos_and_services("metaserver.proto")
        self.data, data = grpc.protos_and_services("dataserver.proto")
        self.meta_stub, self.data_stub = meta.MetaServerServiceStub, data.DataServerServiceStub

    @staticmethod
    def channel(address):
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        return grpc.insecure_channel(address.replace("localhost", "127.0.0.1"), options)

    def send(self, address, call, request):
        with self.channel(address) as channel:
            return getattr(self.meta_stub(channel), call)(request, timeout=30)

    def ask(self, call, **fields):
        request = getattr(self.meta, f"{call}Request")(**fields)
        try:
            answer = self.send(self.dice.choice(self.site.old_addresses), call, request)
        except grpc.RpcError as error:
            # A MetaServer with a full disk names the leader.
            leader = dict(error.trailing_metadata() or ()).get("minfs-leader")
            if not leader or error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
            answer = self.send(leader, call, request)
        assert getattr(answer, "success", True), answer
        return answer

    def put(self, path, content):
        self.ask("CreateNode", path=path, type="File")
        placed = self.ask("GetBlockLocations", path=path, size=len(content)) if content else None
        for number, block in enumerate(placed.block_locations if placed else []):
            first = self.data.WriteBlockRequest(metadata={"block_id": block.block_id, "replica_locations": block.locations})
            offsets = range(number * BLOCK, min(len(content), (number + 1) * BLOCK), 65536)
            chunks = [self.data.WriteBlockRequest(chunk_data=content[offset : offset + 65536]) for offset in offsets]
            with self.channel(block.locations[0]) as channel:
                answer = self.data_stub(channel).WriteBlock(iter([first, *chunks]), timeout=60)
            assert answer.success, f"WriteBlock to {block.locations}: {answer}"
        if placed:
            self.ask("FinalizeWrite", path=path, inode=placed.inode, size=len(content), md5=digest(content))

    def delete(self, path):
        self.ask("DeleteNode", path=path)

    def step(self):
        # The SDK makes a new file for each write.
        if sum(f"/{self.site.chapter}-" in path for path in self.paths) < FILES_IN_A_CHAPTER:
            return super().step()
        path = self.paths.pop(self.dice.randrange(-FILES_IN_A_CHAPTER, 0))
        with self.ledger.change(path, None):
            return self.delete(path)

    def get(self, path):
        size, content = self.ask("GetNodeInfo", path=path).statInfo.size, b""
        for block in self.ask("GetBlockLocations", path=path, size=0).block_locations if size else []:
            with self.channel(block.locations[0]) as channel:
                chunks = self.data_stub(channel).ReadBlock(self.data.ReadBlockRequest(block_id=block.block_id), timeout=60)
                content += b"".join(chunk.chunk_data for chunk in chunks)
        return content
