"""A real `minfs server`, and its four doors. A door has a method for each operation that it can do, and raises `Refused`."""

import atexit
import contextlib
import html
import http.client
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import boto3
import requests
from botocore.config import Config
from botocore.exceptions import ClientError
from model import name_of, parent_of

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
import servers  # noqa: E402

WRITER = "writer"


class Refused(Exception):
    """`kind` is "quota", "locked", "denied" or "other"."""

    KINDS = {
        "denied": r"AccessDenied|has no right",
        "locked": r"object.lock|a retention or a legal hold|Operation not permitted|no default retention|cross-device link",
        "quota": r"(?i)quota",
    }

    def __init__(self, text):
        super().__init__(text)
        self.kind = next((kind for kind, words in self.KINDS.items() if re.search(words, text)), "other")


def place(path):
    _, bucket, *key = path.split("/", 2)
    return {"Bucket": bucket} | ({"Key": key[0]} if key else {})


class Door:
    user = "admin"

    def __str__(self):
        return type(self).__name__.lower() + (f" as {WRITER}" if self.user == WRITER else "")


class S3(Door):
    def __init__(self, endpoint, key, user="admin"):
        config = Config(retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}, proxies={})
        keys = {"aws_access_key_id": key[0], "aws_secret_access_key": key[1]}
        self.client = boto3.client("s3", endpoint_url=endpoint, region_name="us-east-1", config=config, **keys)
        self.user = user

    def call(self, name, path, **arguments):
        try:
            return getattr(self.client, name)(**place(path), **arguments)
        except ClientError as error:
            raise Refused(str(error)) from None

    def find(self, name, path, **arguments):
        """The answer, or `{}` if there is no such thing."""
        try:
            return self.call(name, path, **arguments)
        except Refused as refusal:
            if not re.search(r"\((NoSuch\w+|\w+NotFoundError)\)", str(refusal)):
                raise
            return {}

    def read(self, path):
        return self.call("get_object", path)["Body"].read()

    def overwrite(self, path, content, **properties):
        self.call("put_object", path, Body=content, ChecksumAlgorithm="CRC32", **properties)

    def upload_in_parts(self, path, content, **properties):
        summed = {"ChecksumAlgorithm": "CRC32", "ChecksumType": "FULL_OBJECT"}
        upload = {"UploadId": self.call("create_multipart_upload", path, **summed, **properties)["UploadId"]}
        try:
            part = {"PartNumber": 1, "ETag": self.call("upload_part", path, Body=content, PartNumber=1, **upload)["ETag"]}
            self.call("complete_multipart_upload", path, MultipartUpload={"Parts": [part]}, **upload)
        except Refused:
            self.call("abort_multipart_upload", path, **upload)
            raise

    def append(self, path, offset, content):
        self.call("put_object", path, Body=content, WriteOffsetBytes=offset)

    def copy(self, source, path):
        self.call("copy_object", path, CopySource=place(source))

    def rename(self, source, path):
        self.call("rename_object", path, RenameSource=source[1:])

    def delete(self, path):
        self.call("delete_object", path)


class Command(Door):
    def __init__(self, server):
        self.server = server

    def run(self, *arguments, content=b""):
        done = self.server.attempt(*arguments, content=content)
        if done.returncode != 0:
            raise Refused(f"exit code {done.returncode}: {(done.stderr + done.stdout).decode(errors='replace')}")
        return done.stdout

    def json(self, *arguments):
        return json.loads(self.run("--json", *arguments))

    def overwrite(self, path, content):
        # A local file would bring its mode along.
        self.run("put", "-", path, content=content)

    def append(self, path, _offset, content):
        self.run("append", "-", path, content=content)

    def truncate(self, path, size):
        self.run("truncate", "--size", size, path)

    def make_folder(self, path):
        self.run("mkdir", path)

    def copy(self, source, path):
        self.run("cp", "-r", f"minfs:{source}", f"minfs:{path}")

    def rename(self, source, path):
        self.run("mv", "-T", source, path)

    def delete(self, path):
        self.run("rm", "-r", path)

        def undo():
            last = [it for it in self.json("log", path)["versions"] if "former_path" not in it][-1]
            # By default, a folder without files comes back with those that were deleted earlier.
            self.run("restore", *["--at", last["at"]] * (last["type"] == "directory"), path)

        return undo

    def chmod(self, path, mode):
        self.run("chmod", f"{mode:05o}", path)

    def chown(self, path, uid, gid):
        self.run("chown", f"{uid}:{gid}", path)

    def snapshot(self, name):
        self.run("snapshot", "create", name)

    def restore(self, path, moment, deletes, *options):
        return self.json("restore", "--at", moment, "--in-place", *["--delete"] * deletes, *options, path)

    def preview(self, path, moment, deletes):
        """The paths that become public, and whether anything would change."""
        plan = self.restore(path, moment, deletes, "--dry-run")
        return ["" if plan["more_public"] else it["path"] for it in plan["public"] if it["read"]], bool(plan["changes"])


class Mount(Door):
    def __init__(self, point):
        self.point = str(point)

    @contextlib.contextmanager
    def at(self, path):
        try:
            yield self.point + path
        except OSError as error:
            raise Refused(str(error)) from None

    def write(self, path, flags, *pieces):
        """Each piece is an offset and bytes. There is an `fsync` between them."""
        with self.at(path) as local:
            file = os.open(local, os.O_WRONLY | flags, 0o644)
            try:
                for number, (offset, content) in enumerate(pieces):
                    if number > 0:
                        os.fsync(file)
                    assert os.pwrite(file, content, offset) == len(content)
            finally:
                os.close(file)

    def overwrite(self, path, content):
        self.write(path, os.O_CREAT | os.O_TRUNC, (0, content))

    def append(self, path, offset, content):
        self.write(path, os.O_APPEND, (offset, content))

    def truncate(self, path, size):
        with self.at(path) as local:
            os.truncate(local, size)

    def make_folder(self, path):
        with self.at(path) as local:
            os.mkdir(local)

    def rename(self, source, path):
        with self.at(source) as local:
            os.rename(local, self.point + path)

    def delete(self, path):
        with self.at(path) as local:
            (shutil.rmtree if os.path.isdir(local) and not os.path.islink(local) else os.unlink)(local)

    def chmod(self, path, mode):
        with self.at(path) as local:
            os.chmod(local, mode)

    def chown(self, path, uid, gid):
        with self.at(path) as local:
            os.chown(local, uid, gid)

    def set_attribute(self, path, name, value):
        with self.at(path) as local:
            os.removexattr(local, name) if value is None else os.setxattr(local, name, value)

    def link(self, path, target):
        with self.at(path) as local:
            os.symlink(target, local)


def text_of(markup):
    return html.unescape(re.sub(r"<[^>]*>", "", markup)).strip()


class Console(Door):
    def __init__(self, url, key, user="admin"):
        self.url, self.user, self.web = url, user, requests.Session()
        self.web.trust_env = False
        page = self.send("POST", "login", data={"key": key[0], "secret": key[1]})
        self.token = re.search(r'name="token" content="(.*?)"', page.text)[1]

    def send(self, method, view, **more):
        answer = self.web.request(method, self.url + view, timeout=servers.PATIENCE, **more)
        if not answer.ok:
            what = re.search(r'class="what">(.*?)</p>', answer.text, re.S)
            raise Refused(f"status {answer.status_code}: {text_of(what[1] if what else answer.text)}")
        return answer

    def post(self, view, follows=False, **form):
        return self.send("POST", view, data={"token": self.token, **form}, allow_redirects=follows)

    def read(self, path):
        return self.send("GET", "download", params={"path": path}).content

    def overwrite(self, path, content):
        query = {"path": path, "size": len(content), "replace": 1}
        self.send("PUT", "upload", params=query, data=content, headers={"X-Minfs-Token": self.token})

    def make_folder(self, path):
        self.post("new-folder", path=parent_of(path), name=name_of(path))

    def copy(self, source, path):
        self.post("copy", path=parent_of(source), item=name_of(source), folder=parent_of(path) or "/", name=name_of(path))

    def rename(self, source, path):
        """It changes either the name or the folder."""
        if parent_of(source) == parent_of(path):
            self.post("rename", path=parent_of(source), item=name_of(source), name=name_of(path))
        else:
            self.post("move", path=parent_of(source), item=name_of(source), folder=parent_of(path))

    def delete(self, path):
        page = self.post("delete", follows=True, path=parent_of(path), item=name_of(path))
        undo = re.search(r'action="([^"]*)"><button[^>]*>Undo<', page.text)
        assert undo, "the console offers no Undo"
        return lambda: self.post(html.unescape(undo[1]))

    def snapshot(self, name):
        self.post("snapshots", name=name)

    def restore(self, path, moment, deletes):
        self.post("restore", path=path, at=moment, **({} if deletes else {"keep": 1}))

    def preview(self, path, moment, deletes):
        page = self.send("GET", "restore", params={"path": path, "at": moment}).text
        if problem := re.search(r"This restore cannot work(.*?)</p>", page, re.S):
            raise Refused(text_of(problem[1]))
        exposure = "".join(re.findall(r'id="exposure">(.*?)</div>', page, re.S))
        public = [""] if "So do" in exposure else re.findall(r"<bdi>(.*?)</bdi> becomes public: read", exposure)
        return public, bool({*re.findall(r'<li class="undo-\w+"><span>(.*?)<', page)} - {None if deletes else "delete"})


def encrypted_disk():
    """The data directory and the key of a server, on a loop device."""
    image, key, data = servers.WORK / "disk.img", servers.WORK / "key", servers.local_tree({})
    key.write_text(os.urandom(32).hex())
    subprocess.run(["mkfs.ext4", "-q", "-O", "encrypt", image, "8g"], check=True)
    subprocess.run(["mount", "-o", "loop", image, data], check=True)
    atexit.register(subprocess.run, ["umount", "--lazy", data])
    return {"data": data, "MINFS_ENCRYPTION_KEY_FILE": str(key)}


class Site:
    """The server. It ends with this process."""

    def __init__(self, is_encrypted=False):
        point = servers.local_tree({})
        atexit.register(subprocess.run, ["fusermount3", "-uzq", point])
        self.server = server = servers.Standalone("--mount", point, **(encrypted_disk() if is_encrypted else {}))
        # Without any right, the console shows it no page.
        self.endpoint, writer = server.said["S3"], server.add_user(WRITER, "read /elsewhere")
        self.s3, self.console = S3(self.endpoint, server.key), Console(server.url, server.key)
        self.command, self.mount = Command(server), Mount(point)
        if is_encrypted:
            self.command.run("encryption", "require")
        self.writers_s3, self.writers_console = S3(self.endpoint, writer, WRITER), Console(server.url, writer, WRITER)

    def read_as_stranger(self, path):
        address = self.endpoint.removeprefix("http://").rstrip("/")
        with contextlib.closing(http.client.HTTPConnection(address, timeout=servers.PATIENCE)) as connection:
            connection.request("GET", path)
            answer = connection.getresponse()
            if answer.status != 200:
                raise Refused(f"status {answer.status}: {answer.read().decode()}")
            return answer.read()

    def log(self):
        return (servers.WORK / "servers.log").read_text(errors="replace")
