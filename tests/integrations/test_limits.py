"""The limits of docs/reference/limits.md: each can be reached, also together with others, and one more is refused."""

import errno
import functools
import json
import os
import re
import socket
import struct
import subprocess
import unittest
from datetime import UTC, datetime, timedelta

import sites
from sites import code_of, saved, servers

PROTO = servers.ROOT / "src/proto/minfs.proto"
CALLS = {name: types for name, *types in re.findall(r"rpc (\w+)\((\w+)\) returns \((?:stream )?(\w+)\)", PROTO.read_text())}
KIB, MIB = 1 << 10, 1 << 20
INVALID, INVALID_STATUS = "invalid_argument", "3"
# The frames and flags of HTTP/2.
DATA, HEADERS, SETTINGS, WINDOW_UPDATE = 0, 1, 4, 8
END_STREAM, END_HEADERS = 1, 4


@functools.cache
def patient_site():
    """On a busy machine, an unoptimized server would reach the time limit of a request before the limit on its size."""
    site = sites.Server()
    site.kill()
    config = site.data / "config.yaml"
    config.write_text(config.read_text().replace("server: {", "server: { request_timeout: 80s,"))
    site.start()
    return site


def protoc(option, data):
    return subprocess.run(["protoc", option, f"-I{PROTO.parent}", PROTO], input=data, stdout=subprocess.PIPE, check=True).stdout


def encoded(name, text):
    return protoc(f"--encode=minfs.v1.{CALLS[name][0]}", text.encode())


def call(name, text):
    """The first message of the response in the text format of protobuf, or the status of a call that fails."""
    message = encoded(name, text)
    curl = ["curl", "-s", "--http2-prior-knowledge", "--noproxy", "*", "-D", "/dev/stderr", "--data-binary", "@-", "-m", "90"]
    curl += ["-H", "content-type: application/grpc", f"http://{patient_site().said['minfs']}/minfs.v1.FileSystem/{name}"]
    done = subprocess.run(curl, input=b"\0" + len(message).to_bytes(4) + message, capture_output=True, check=False)
    headers = dict(re.findall(r"([\w-]+): (.*)\r", done.stderr.decode()))
    if headers.get("grpc-status") != "0":
        return f"failed: {headers.get('minfs-reason') or headers.get('grpc-status')}"
    return protoc(f"--decode=minfs.v1.{CALLS[name][1]}", done.stdout[5:5 + int.from_bytes(done.stdout[1:5])]).decode()


def refusal_in(response):
    """The status, the reason of the first refusal, or None."""
    found = re.search(r"(?<=REASON_)\w+|(?<=^failed: ).*", response)
    return found and found[0].lower()


def request(*operations):
    return "".join(f"operations {{ {operation} }}" for operation in operations)


def change(*operations):
    return refusal_in(call("Change", request(*operations)))


def target(path):
    return f'target {{ path: "{path}" }}'


def on(path, operation, fields=""):
    return f"{operation} {{ {target(path)} {fields} }}"


def number_in(response, field):
    return int(re.search(rf"\b{field}: (\d+)", response)[1])


def in_new_session(operation):
    session = number_in(call("Change", request("open_session {}")), "inode")
    return refusal_in(call("ChangeInSession", f"session: {session} number: 1 steps {{ time {{ ms: 1 }} operation {{ {operation} }} }}"))


def write(path, fields):
    """Creates a file, and writes to it in a new session."""
    inode = number_in(call("Change", request(on(path, "create"))), "inode")
    return in_new_session(f"write {{ file {{ {target(path)} inode: {inode} }} {fields} }}")


def frame(kind, flags, stream, payload=b""):
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def accepted_watches(count):
    """Opens watches on one connection, each after the response to the one before, and counts those that stay open."""
    host, port = patient_site().said["minfs"].split(":")
    fields = {":method": "POST", ":scheme": "http", ":path": "/minfs.v1.FileSystem/Watch", "content-type": "application/grpc"}
    head = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items()).encode()
    message, accepted = encoded("Watch", target("/")), 0
    with socket.create_connection((host, port), timeout=90) as connection, connection.makefile("rb") as frames:
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0) + frame(WINDOW_UPDATE, 0, 0, MIB.to_bytes(4)))
        for stream in range(1, 2 * count, 2):
            body = frame(DATA, END_STREAM, stream, b"\0" + len(message).to_bytes(4) + message)
            connection.sendall(frame(HEADERS, END_HEADERS, stream, head) + body)
            kind = answered = None
            while (kind, answered) != (HEADERS, stream):
                length, kind, flags, answered = struct.unpack(">3sBBI", frames.read(9))
                frames.read(int.from_bytes(length))
            accepted += not flags & END_STREAM
    return accepted


def long_path(length, number=0):
    return ("/" + "d" * 249) * 16 + f"/{number:0{length - 4001}}"


def tags(count):
    return [{"Key": f"{number:0128}", "Value": "v" * 256} for number in range(count)]


class Limits(unittest.TestCase):
    def check(self, *rows):
        """A row has a name, a limit, the refusal beyond it, and a function that tries a number and returns its refusal."""
        for name, limit, refusal, attempt in rows:
            with self.subTest(name):
                self.assertEqual((attempt(limit), attempt(limit + 1)), (None, refusal))


class Files(Limits):
    def setUp(self):
        self.site = patient_site()

    def test_names_and_files(self):
        def attributes(count, size):
            values = ["v" * (size - 2 * count)] + [""] * (count - 1)
            fields = "".join(f'set_extended {{ key: "{n:02}" value: "{value}" }}' for n, value in enumerate(values))
            return change(on(f"/attributes-{count}-{size}", "create", f"attributes {{ {fields} }}"))

        self.site.minfs("mkdir", "-p", os.path.dirname(long_path(4096)), "/link0")
        self.assertIsNone(change(*(on(f"/link{n + 1}", "create", f'kind: SYMLINK link_to: "link{n}"') for n in range(41))))
        self.check(
            ("path", 4096, "name_too_long", lambda n: change(on(long_path(n), "create"))),
            ("name", 255, "name_too_long", lambda n: change(on("/" + "n" * n, "create"))),
            ("symbolic links", 40, "too_many_links", lambda n: change(on(f"/link{n}/{n}", "create"))),
            ("size", 16 << 40, "file_too_large", lambda n: write(f"/size{n}", f"truncate: {n}")),
            ("attributes", 64, "attributes_too_large", lambda n: attributes(n, 64 * KIB)),
            ("bytes of attributes", 64 * KIB, "attributes_too_large", lambda n: attributes(1, n)),
            ("replicas", 32, INVALID, lambda n: change(on("/link0/40", "set_replicas", f"replicas: {n}"))),
        )

    def test_the_longest_path_is_written_and_read(self):
        path, content = long_path(4096, 1), bytes(300 * KIB)
        self.site.minfs("put", "-p", "-", path, content=content)
        self.assertEqual(self.site.minfs("cat", path), content)

    def test_requests(self):
        def of_size(size):
            def setting(length):
                return on("/padded", "set_attributes", f'attributes {{ set_extended {{ key: "a" value: "{"v" * length}" }} }}')

            most = [setting(50_000)] * 21
            return change(*most[1:], setting(50_000 + size - len(encoded("Change", request(*most)))))

        def allocate(*counts):
            return call("Change", request(*(on(f"/allocated{next(sites.NUMBERS)}", "allocate", f"size: {n * block}") for n in counts)))

        # src/actors/gateway/tests/bounds.rs tries one byte more.
        self.assertIsNone(change(on("/padded", "create")) or of_size(MIB))
        self.site.put("/part", bytes(20 * KIB))
        block = number_in(call("Locate", target("/part")), "block_size")
        part = 'parts { file { file { path: "/part" } } }'
        self.check(
            ("operations", 1000, INVALID_STATUS, lambda n: change(*[on("/part", "set_attributes", "attributes { mode: 384 }")] * n)),
            ("located files", 1000, INVALID_STATUS, lambda n: refusal_in(call("LocateEach", f"files {{ {target('/part')} }}" * n))),
            ("parts", 1000, INVALID, lambda n: change(on("/composed", "compose", part * n))),
            ("ranges", 1024, INVALID, lambda n: write(f"/zeros{n}", "".join(f"ranges {{ offset: {at} zeros: 1 }}" for at in range(n)))),
            ("inline content", 16 * KIB, INVALID, lambda n: write(f"/inline{n}", f'ranges {{ offset: 0 content: "{"x" * n}" }}')),
            ("blocks", 66_536, INVALID, lambda n: refusal_in(allocate(65_536, n - 65_536))),
        )

    def test_pages(self):
        self.site.minfs("mkdir", "/pages")
        for numbers in (range(1000), [1000]):
            self.assertIsNone(change(*(on(f"/pages/{n:0255}", "create") for n in numbers)))
            for name, entry in (("ListObjects", "found {"), ("ListVersions", "versions {")):
                with self.subTest(name, last=numbers[-1]):
                    page = call(name, target("/pages") + "limit: 1000")
                    self.assertEqual((page.count(entry), "\nnext" in page), (1000, 1000 in numbers))
        self.assertEqual(len(self.site.minfs("ls", "/pages").splitlines()), 1001)

    def test_pages_of_locations(self):
        def located_files(*counts):
            return call("LocateEach", "".join(f"files {{ {target(f'/blocks{n}')} }}" for n in counts)).count("located {")

        self.site.put("/blocks1", bytes(20 * KIB))
        block = number_in(call("Locate", target("/blocks1")), "block_size")
        for count in (1024, 1025, 9999):
            path, size = f"/blocks{count}", count * block
            allocated = call("Change", request(on(path, "allocate", f"size: {size}")))
            fields = f"size: {size} inode: {number_in(allocated, 'inode')} first_block: {number_in(allocated, 'id')}"
            self.assertIsNone(change(on(path, "finalize", fields)))
            self.assertEqual(call("Locate", f"{target(path)} range {{ offset: 0 length: {size} }}").count("blocks {"), 1024)
        self.assertEqual(located_files(9999, 1, 1), 2)

    def test_watches(self):
        self.assertEqual(accepted_watches(4097), 4096)

    def test_the_depth_of_a_leased_directory(self):
        def lease(depth):
            inode = number_in(call("Stat", target("/deep" * depth)), "inode")
            return in_new_session(f"lease {{ take {{ directory: {inode} }} }}")

        self.site.minfs("mkdir", "-p", "/deep" * 64)
        self.check(("levels below the root", 63, "limit_reached", lease))

    def test_hard_links_in_a_mount(self):
        (file := sites.mount(self, self.site) / "linked").touch()
        for number in range(1023):
            os.link(file, f"{file}{number:0249}")
        with self.assertRaises(OSError) as raised:
            os.link(file, f"{file}-more")
        self.assertEqual((raised.exception.errno, file.stat().st_nlink), (errno.EMLINK, 1024))


class S3(Limits):
    @classmethod
    def setUpClass(cls):
        cls.site = sites.Server()
        cls.s3, cls.users = cls.site.s3, [f"u{number:063}" for number in range(101)]
        cls.site.minfs("apply", saved({"users": dict.fromkeys(cls.users)}))

    def setUp(self):
        self.bucket = f"bucket-{next(sites.NUMBERS)}"
        self.s3.create_bucket(Bucket=self.bucket, ObjectOwnership="ObjectWriter", ObjectLockEnabledForBucket=True)

    def send(self, operation, **arguments):
        return code_of(getattr(self.s3, operation), Bucket=self.bucket, **arguments)

    def grantees(self, count):
        return ",".join(f"id={user}" for user in self.users[:count])

    def test_a_user_has_the_most_grants_and_keys(self):
        grants = {long_path(4096, number): "read" for number in range(255)} | {f"/{self.bucket}": "write"}
        # In YAML, a key of more than 1,024 characters needs a question mark.
        entries = "".join(f"      ? {path}\n      : {right}\n" for path, right in grants.items())
        self.site.minfs("apply", saved("users:\n  anna:\n    grants:\n" + entries))
        keys = [self.site.add_key("anna") for _ in range(16)]
        self.assertIn(b"256", self.site.attempt("user", "grant", "anna", "read", "/more").stderr)
        self.assertIn(b"16", self.site.attempt("user", "key", "anna").stderr)
        [anna] = [user for user in self.site.json("user", "list")["users"] if user["name"] == "anna"]
        self.assertEqual((len(anna["grants"]), len(anna["keys"])), (256, 16))
        sites.client("s3", self.site.endpoint, keys[-1]).put_object(Bucket=self.bucket, Key="key", Body=b"content")

    def test_an_object_reaches_all_its_limits_together(self):
        def put(key=1024, metadata=2 * KIB, tag_count=10, grants=100):
            return self.send("put_object", Key="k" * key, Metadata={"m": '"' * (metadata - 1)}, GrantFullControl=self.grantees(grants),
                             Tagging="&".join(f"{tag['Key']}={tag['Value']}" for tag in tags(tag_count)))

        self.check(
            ("key", 1024, "KeyTooLongError", lambda n: put(key=n)),
            ("metadata", 2 * KIB, "MetadataTooLarge", lambda n: put(metadata=n)),
            ("tags", 10, "InvalidTag", lambda n: put(tag_count=n)),
            ("grants", 100, "MalformedACLError", lambda n: put(grants=n)),
            ("new tags", 10, "InvalidTag", lambda n: self.send("put_object_tagging", Key="k" * 1024, Tagging={"TagSet": tags(n)})),
            ("new grants", 100, "MalformedACLError", lambda n: self.send("put_object_acl", Key="k" * 1024, GrantRead=self.grantees(n))),
        )

    def test_metadata_may_consist_of_many_small_entries(self):
        self.assertIsNone(self.send("put_object", Key="key", Metadata={f"name-{n:03}": "12345678" for n in range(128)}))

    def lifecycle(self, count):
        rules = [{"ID": f"expire-logs-{n}", "Status": "Enabled", "Filter": {"Prefix": f"logs/team-{n}/"}, "Expiration": {"Days": 30}}
                 for n in range(count)]
        return self.send("put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": rules})

    def test_a_bucket_reaches_all_its_limits_together(self):
        def cors(count):
            rules = [{"AllowedMethods": ["GET", "PUT"], "AllowedOrigins": [f"https://app-{n}.example.com"]} for n in range(count)]
            return self.send("put_bucket_cors", CORSConfiguration={"CORSRules": rules})

        def policy(size):
            resources = [f"arn:aws:s3:::{self.bucket}/{n}/*" for n in range(600)]
            statement = {"Sid": "@", "Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": resources}
            text = json.dumps({"Version": "2012-10-17", "Statement": [statement]}, separators=",:")
            return self.send("put_bucket_policy", Policy=text.replace("@", "s" * (size - len(text) + 1)))

        self.check(
            ("tags", 50, "InvalidTag", lambda n: self.send("put_bucket_tagging", Tagging={"TagSet": tags(n)})),
            ("CORS rules", 100, "MalformedXML", cors),
            ("policy", 20 * KIB, "MalformedPolicy", policy),
            ("grants", 100, "MalformedACLError", lambda n: self.send("put_bucket_acl", GrantFullControl=self.grantees(n))),
            ("lifecycle rules", 1000, "MalformedXML", self.lifecycle),
        )

    def test_retention(self):
        def default(**period):
            rule = {"DefaultRetention": {"Mode": "GOVERNANCE"} | period}
            return self.send("put_object_lock_configuration", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule})

        def put(years):
            until = datetime.now(UTC) + timedelta(days=365.24 * years)
            return self.send("put_object", Key="key", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=until)

        self.check(
            ("days", 36_500, "InvalidRetentionPeriod", lambda n: default(Days=n)),
            ("years", 100, "InvalidRetentionPeriod", lambda n: default(Years=n) or self.send("put_object", Key="key")),
            ("date", 100, "InvalidArgument", put),
        )

    def test_requests(self):
        def delete(count):
            return self.send("delete_objects", Delete={"Objects": [{"Key": f"{n:01024}"} for n in range(count)]})

        def headers(size, fields=2):
            head = b"GET /minio/health/live HTTP/1.1\r\nHost: localhost" + b"".join(b"\r\nField-%d: x" % n for n in range(fields - 1))
            with socket.create_connection((self.site.host, 9000), timeout=90) as connection:
                connection.sendall(head.ljust(size - 4, b"x") + b"\r\n\r\n")
                status = int(connection.makefile("rb").readline().split()[1])
            return None if status == 200 else status

        upload = self.s3.create_multipart_upload(Bucket=self.bucket, Key="key")["UploadId"]
        self.check(
            ("part number", 10_000, "InvalidArgument", lambda n: self.send("upload_part", Key="key", UploadId=upload, PartNumber=n)),
            ("deleted keys", 1000, "MalformedXML", delete),
            ("header fields", 1200, 431, lambda n: headers(64 * KIB, n)),
        )
        self.assertEqual([headers(64 * KIB), headers(128 * KIB + 1)], [None, 431])
        markers = self.s3.get_paginator("list_object_versions").paginate(Bucket=self.bucket)
        self.assertEqual(sum(len(page.get("DeleteMarkers", [])) for page in markers), 1000)
