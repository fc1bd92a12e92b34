"""An office for colleagues.py: people with laptops and different uids, and Samba on the server.

The commands come from the guides, and from what the programs print. Accounts and settings exist only in the test's namespace.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

from hosts import disk, run, start, start_server, stop, until, works

GUIDES = Path(__file__).resolve().parents[2] / "docs/guides"
NAS, PASSWORD = "nas.example.com", "a-made-up-password"
UIDS = {"anna": 1000, "bert": 1001}
units = {}


def guide(page, prompt, word, name="anna"):
    """The first command of a guide that has this prompt and contains this word, for the person `name`."""
    commands = re.findall(rf"^ *{prompt}\$ (.*?)(?: +#.*| &)?$", (GUIDES / page).read_text(), re.M)
    return next(it for it in commands if word in it).replace("anna", name)


def own_copy(folder):
    upper, work = (Path(f"own{folder}/{name}").absolute() for name in ("upper", "work"))
    upper.mkdir(parents=True)
    work.mkdir()
    run(f"mount -t overlay none -o lowerdir={folder},upperdir={upper},workdir={work} {folder}")


def serve(more=""):
    return start_server(f"{guide('network.md', 'server', '--network')} {more}")


@contextmanager
def office():
    """Yields the process of the server."""
    for folder in ("/etc", "/usr/sbin"):
        own_copy(folder)
    shutil.copy(shutil.which("minfs"), "/usr/sbin")
    os.symlink("minfs", "/usr/sbin/mount.minfs")
    for folder in ("/srv", "/mnt", "/run", "/var/log"):
        disk(folder, "mode=755")
    run("mknod -m 666 fuse c 10 229")
    run("mount --bind fuse /dev/fuse")
    run(["sed", "-i", "-E", "/^[^:]*:[^:]*:100[01]:/d", "/etc/passwd", "/etc/group"])
    Path("/etc/hosts").write_text(f"127.0.0.1 localhost {os.uname().nodename}\n10.75.0.1 {NAS}\n")
    run("ip address add 10.75.0.1/32 dev lo")
    try:
        server = serve()
        run(guide("network.md", "server", "mkdir"))
        yield server
    finally:
        # Mounts and Samba's workers detach themselves, but stay in this test's mount namespace.
        for pid in {int(name) for name in os.listdir("/proc") if name.isdigit()} - {os.getpid()}:
            with suppress(OSError):
                if os.readlink(f"/proc/{pid}/ns/mnt") == os.readlink("/proc/self/ns/mnt"):
                    os.kill(pid, signal.SIGKILL)


def add_user(name):
    for word in ("user add", "user grant"):
        run(guide("network.md", "server", word, name))


class Laptop:
    """A person who has followed "Connect a laptop". Calling it runs a shell command in her home."""

    def __init__(self, name):
        self.name, self.home, uid = name, Path(name).absolute(), UIDS[name]
        run(f"useradd --no-log-init --uid {uid} --create-home --home-dir {self.home} {name}")
        self.home.chmod(0o755)
        host = start(name, "unshare --net sleep 3600").pid
        until("the laptop exists", lambda: os.readlink(f"/proc/{host}/ns/net") != os.readlink("/proc/self/ns/net"))
        self.as_root = f"nsenter --net=/proc/{host}/ns/net env -i PATH=/usr/sbin:/usr/bin LANG=C.UTF-8"
        net = f"10.75.{uid - 999}"
        for command in [f"link add {name} type veth peer name lan netns {host}", f"address add {net}.1/24 dev {name}", f"link set {name} up"]:
            run(f"ip {command}")
        for command in ["link set lo up", f"address add {net}.2/24 dev lan", "link set lan up", f"route add 10.75.0.1 via {net}.1"]:
            run(f"{self.as_root} ip {command}")
        add_user(name)
        run(guide("network.md", "server", "user invite", name), cwd=self.home)
        shutil.chown(self.home / f"{name}.txt", uid)
        self.advice = self(guide("network.md", "laptop", "connect", name))
        self(guide("network.md", "laptop", "minfs mount", name))

    def words(self, command):
        account = f"setpriv --reuid {self.name} --regid {self.name} --init-groups env -C {self.home} HOME={self.home}"
        return [*self.as_root.split(), *account.split(), "bash", "-ec", command]

    def __call__(self, command, code=0):
        return run(self.words(command), code)

    def is_in_the_office(self, is_there):
        run(f"ip link set {self.name} {'up' if is_there else 'down'}")


def systemctl(verb, *names):
    """Does what systemd would do with the unit that `minfs samba` has written."""
    for person in [name.split("@")[1] for name in names if "@" in name]:
        if verb == "disable":
            stop(units.pop(person))
        elif person not in units:
            unit = Path("/etc/systemd/system/minfs-samba@.service").read_text().replace("%i", person)
            for command in re.findall("^ExecStartPre=-?(.*)", unit, re.M):
                run(command)
            units[person] = start(f"samba-{person}", "env -i " + re.search("^ExecStart=(.*)", unit, re.M)[1])
            until("it is mounted", lambda person=person: os.path.ismount(f"/run/minfs-samba/{person}"))
    if verb == "restart":
        os.killpg(units["smbd"].pid, signal.SIGTERM)
        units.pop("smbd").wait()
    if "smbd" in names and "smbd" not in units:
        units["smbd"] = start("smbd", "setsid smbd --foreground --no-process-group")
        until("Samba listens", lambda: ":445" in run("ss -ltn"))


def set_up_samba():
    """Runs the guide's command, and then the commands that it prints."""
    if not units:
        for folder in ("/var/lib/samba", "/var/cache/samba"):
            disk(folder, "mode=755")
        for folder in ("/var/lib/samba/private", "/var/log/samba", "/run/samba"):
            os.makedirs(folder)
        # A first look at the commands must not cost the passwords.
        run("minfs samba")
    printed = run(guide("samba.md", "server", "minfs samba"))
    for command in re.findall("^  (.+)", printed, re.M):
        if command.startswith("systemctl"):
            systemctl(*command.split()[1:])
        else:
            run(["sh", "-c", command], input=f"{PASSWORD}\n{PASSWORD}\n".encode(), start_new_session=True)
    return printed


def smbclient(name, share="minfs"):
    return ["smbclient", f"//{NAS}/{share}", "-U", f"{name}%{PASSWORD}"]


def smb(name, commands):
    said = run([*smbclient(name), "-c", commands])
    assert "NT_STATUS" not in said, said
    return said


def smb_works(name, commands):
    return works([*smbclient(name), "-c", commands])


# Opens a document for writing as Word does, so that others may only read it.
HOLD_OPEN = """
import sys
from samba import credentials
from samba.samba3 import libsmb_samba_internal as libsmb, param
host, name, password, path = sys.argv[1:]
settings = param.get_context()
settings.load("/etc/samba/smb.conf")
person = credentials.Credentials()
person.guess(settings)
person.set_username(name)
person.set_password(password)
share = libsmb.Conn(host, "minfs", settings, person)
share.create(path, DesiredAccess=3, ShareAccess=1, CreateDisposition=1)
print("open", flush=True)
sys.stdin.read()
"""


@contextmanager
def open_in_word(name, path):
    with subprocess.Popen(["/usr/bin/python3", "-c", HOLD_OPEN, NAS, name, PASSWORD, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as word:
        assert word.stdout.readline() == b"open\n"
        yield


@contextmanager
def console(key, secret):
    """Yields a page of Chromium that is signed in."""
    sys.path.append(f"{Path.home()}/.cache/minfs/playwright")
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu", "--disable-quic"])
        page = browser.new_page(ignore_https_errors=True, base_url=f"https://{NAS}:13000")
        page.on("dialog", lambda dialog: dialog.accept())
        page.goto("/")
        page.get_by_label("Access key").fill(key)
        page.get_by_label("Secret").fill(secret)
        page.get_by_role("button", name="Sign in").click()
        page.locator("#listing").wait_for()
        yield page
        browser.close()
