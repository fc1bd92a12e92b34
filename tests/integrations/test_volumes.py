"""The CSI driver with real mounts, and what a pod sees of each crash. tests/install/csi.py has csi-sanity and a real kubelet."""

import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import driver
from driver import Container, call, code_of, servers


class Volumes(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.site = servers.standalone()
        cls.controller, cls.node = driver.Controller(*cls.site.options), driver.Node(*cls.site.options)
        cls.addClassCleanup(cls.node.end)

    def own_node(self, site=None, **more):
        node = driver.Node(*(site or self.site).options, **more)
        self.addCleanup(node.end)
        return node

    def crash(self, target, how):
        """Returns when `target` has a new mount."""
        log, back = servers.WORK / "servers.log", f"is back at {target}\n"
        repairs = log.read_text().count(back)
        how()
        servers.until("it is back", lambda: log.read_text().count(back) > repairs)

    def kill_mount(self, node, target):
        self.crash(target, lambda: os.kill(node.mounts()[0], signal.SIGKILL))

    def test_a_volume_has_a_quota_takes_any_user_and_comes_back_after_its_deletion(self):
        self.controller.create("a", 100_000)
        pod, reader = Container(self.node.publish("a", "a1")), Container(self.node.publish("a", "a2", readonly=True))
        self.assertEqual(pod.run("echo hello >file; stat -c %u file; head -c 200000 /dev/zero 2>&1 >large | grep -c quota"), "1234\n1\n")
        self.assertRegex(reader.run("cat file; touch other", user=0), "hello\n.*Read-only")
        call(self.controller.socket, "ControllerExpandVolume", 'volume_id: "a" capacity_range { required_bytes: 409600 }')
        self.assertEqual(pod.run("rm large; head -c 200000 /dev/zero >second; sync second"), "")
        stats = call(self.node.socket, "NodeGetVolumeStats", f'volume_id: "a" path: "{self.node.kubelet}/a1"')
        self.assertRegex(stats, r"total: 409600\s+used: 200006")
        self.assertEqual(code_of(self.node.publish, "a", "a2"), driver.EXISTS)
        self.assertEqual(code_of(self.node.unstage, "a"), driver.PRECONDITION)
        pod.run("echo last >last")
        pod.end()
        reader.end()
        self.node.unpublish("a", "a2")
        # Nobody has synced `large`, so its loss is told once.
        self.assertEqual(code_of(self.node.unpublish, "a", "a1"), driver.DATA_LOSS)
        for name in ("a1", "a2", "a1"):
            self.node.unpublish("a", name)
        self.node.unstage("a")
        self.assertFalse((self.node.kubelet / "a1").exists())
        call(self.controller.socket, "DeleteVolume", 'id: "a"')
        self.assertEqual(code_of(self.node.publish, "a", "a1"), driver.NOT_FOUND)
        self.site.minfs("restore", "/volumes/a")
        self.assertEqual((self.node.publish("/volumes/a", "a3") / "last").read_text(), "last\n")
        self.assertEqual(self.site.json("quota", "/volumes/a")["quota"]["bytes"], 409600)

    def test_nothing_is_deleted_that_the_driver_has_not_made(self):
        self.site.minfs("mkdir", "-p", "/volumes/own")
        self.site.minfs("snapshot", "create", "own")
        for id, code in [("own", driver.PRECONDITION), ("/volumes", driver.PRECONDITION), ("..", 0), (".", 0), ("own/..", 0)]:
            self.assertEqual(code_of(call, self.controller.socket, "DeleteVolume", f'id: "{id}"'), code)
        self.assertEqual(code_of(call, self.controller.socket, "DeleteSnapshot", 'id: "own"'), driver.PRECONDITION)
        self.site.minfs("ls", "--at", "own", "/volumes/own")
        self.site.minfs("ls", "/volumes/own")
        (stray := self.node.kubelet / "stray").mkdir()
        (stray / "file").touch()
        self.assertEqual((code_of(self.node.unpublish, "own", "stray"), os.listdir(stray)), (driver.INTERNAL, ["file"]))
        self.assertEqual(code_of(self.node.publish, "own", "own", flags=["server=elsewhere:1"]), driver.INVALID)

    def test_a_pod_reaches_no_other_volume_through_links_or_the_past(self):
        for name in ("mine", "theirs"):
            self.controller.create(name)
        self.site.fill("/volumes/theirs", {"inner/secret": "secret"})
        pod = Container(self.node.publish("mine", "mine"))
        pod.run("ln -s /volumes/theirs way; ln -s ../theirs link; echo old >file; sync .")
        self.site.minfs("snapshot", "create", "linked")
        pod.run("rm way file; mkdir -p way/inner; sync .")
        self.assertEqual(pod.run("cat .past/linked/file"), "old\n")
        for path in ("way/inner/.past/linked/secret", "way/.past/linked/inner/secret", ".past/linked/way/inner/secret", "link/inner/secret"):
            self.assertIn("No such file", pod.run(f"cat {path}", user=0))
        self.assertEqual(code_of(self.node.publish, "/volumes/mine/link/inner", "static"), driver.PRECONDITION)
        call(self.controller.socket, "DeleteVolume", 'id: "theirs"')
        self.controller.create("theirs")
        self.assertIn("No such file", Container(self.node.publish("theirs", "theirs")).run("cat .past/linked/inner/secret", user=0))

    def test_a_running_pod_does_not_notice_the_end_of_the_driver(self):
        node = self.own_node()
        self.controller.create("stays")
        target = node.publish("stays", "pod")
        with open(target / "file", "w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            mounts = node.mounts()
            for end in (node.process.terminate, node.kill):
                end()
                node.process.wait()
                print("line", file=file, flush=True)
                os.fsync(file)
                node.start()
            self.assertEqual(Container(node.publish("stays", "second")).run("cat file; flock -n file true || echo held"), "line\nline\nheld\n")
            # A driver that has lost its records leaves the mounts of running pods alone.
            node.kill()
            shutil.rmtree(node.socket.parent / "volumes")
            node.start()
            node.publish("stays", "pod")
            node.publish("stays", "third")
            node.unpublish("stays", "third")
            servers.until("the mount of the third pod has ended", lambda: node.mounts() == mounts)
            os.fsync(file)
        for name in ("pod", "second"):
            node.unpublish("stays", name)
        servers.until("nothing is left", lambda: not node.mounts() and os.listdir(node.kubelet / "run") == ["mounter.sock"])

    def test_after_a_crash_no_container_gains_anything_and_a_restarted_one_works(self):
        node = self.own_node()
        for name in ("crash", "bystander"):
            self.controller.create(name)
        target, read_only = node.publish("crash", "p1"), node.publish("crash", "p2", readonly=True)
        bystander = Container(node.publish("bystander", "p3"))
        Container(target).run("echo synced >file; sync file")

        def kill(how):
            (pid,) = [pid for pid in node.mounts() if "/volumes/crash" in Path(f"/proc/{pid}/cmdline").read_text()]
            os.kill(pid, how)

        for name, how in [
            ("killed", lambda: kill(signal.SIGKILL)),
            ("ended", lambda: kill(signal.SIGTERM)),
            ("without a driver", lambda: (node.kill(), kill(signal.SIGKILL), node.start())),
            # The driver was killed between the two steps of a repair.
            ("half", lambda: (node.kill(), subprocess.run(["umount", "-l", target], check=True), self.assertRaises(OSError, (target / "x").touch), node.start())),
        ]:
            running = [Container(target), Container(target, "slave", "ro")]
            self.crash(target, how)
            if name != "half":
                for container in running:
                    self.assertNotEqual(container.run("touch stray && sync stray", user=0), "", name)
            self.assertEqual(Container(target).run("cat file; touch new; sync .; ls"), "synced\nfile\nnew\n")
            self.assertRegex(Container(read_only).run("cat file; touch other", user=0), "synced\n.*Read-only")
            self.assertEqual(bystander.run("touch file; sync file"), "")
        self.crash(target, lambda: (node.mounter.terminate(), node.mounter.wait(), node.start_mounter()))
        self.assertEqual(Path("/proc/self/mountinfo").read_text().count(f" {target} "), 2, "a guard and the volume")
        # It would fail if a file were below the mounts.
        node.unpublish("crash", "p1")

    def test_a_driver_without_a_mounter_takes_over_the_targets_of_0_5_0(self):
        node = self.own_node(alone=True)
        self.controller.create("old")
        target = node.publish("old", "pod")
        Container(target).run("echo last >file")
        self.assertEqual(node.stop(), 0)
        # That release had no guard, and put each new mount over the dead one.
        (bare := node.kubelet / "bare").mkdir()
        for _ in range(2):
            subprocess.run(["mount", "--no-canonicalize", "--bind", target, bare], check=True)
        (record,) = (node.socket.parent / "volumes").glob("*.json")
        record.write_text(json.dumps({"id": "old", "path": "/volumes/old", "options": [], "targets": {str(bare): False}}))
        self.crash(bare, node.start)
        self.assertEqual(Container(bare).run("cat file"), "last\n")
        node.unpublish("old", "bare")

    def test_sub_paths_are_replaced_and_not_stacked(self):
        node = self.own_node()
        self.controller.create("nested")
        target = node.publish("nested", "pod")
        places = {path: node.kubelet / "volume-subpaths" / path.replace("/", "-") for path in ["s", "s/deep", "f"]}
        self.assertEqual(Container(target).run("mkdir -p s/deep; echo old >f; sync f"), "")
        for path, place in places.items():
            place.parent.mkdir(exist_ok=True)
            place.touch() if path == "f" else place.mkdir()
            subprocess.run(["mount", "--bind", target / path, place], check=True)
        for text in ["first", "second"]:
            self.assertEqual(Container(target).run(f"echo {text} >new && mv new f && touch s/deep/{text} && sync ."), "")
            self.kill_mount(node, target)
            self.assertEqual(places["f"].read_text(), f"{text}\n")
            self.assertTrue((places["s/deep"] / text).exists() and (places["s"] / "deep" / text).exists())
        # A link is not followed. The kubelet finds no mount there, and decides itself.
        self.assertEqual(Container(target).run("rm -r s/deep && ln -s . s/deep && sync ."), "")
        self.kill_mount(node, target)
        self.assertEqual(re.findall(f"{node.kubelet}/volume-subpaths/(\\S+)", Path("/proc/self/mountinfo").read_text()), ["s", "f"])

    def test_edited_options_reach_new_pods_and_stop_no_running_one(self):
        self.controller.create("edited")
        first = self.node.publish("edited", "e1")
        for flags in (["noexec"], ["ro"], ["unknown"]):
            self.node.publish("edited", "e1", flags=flags)
        second = self.node.publish("edited", "e2", flags=["noexec"])
        self.assertEqual([os.statvfs(it).f_flag & (os.ST_NOEXEC | os.ST_RDONLY) for it in (first, second)], [0, os.ST_NOEXEC])
        self.assertEqual(code_of(self.node.publish, "edited", "e3", flags=["unknown"]), driver.INVALID)

    def test_while_the_cluster_is_away_only_a_pod_that_has_written_waits(self):
        site = servers.Standalone()
        controller, node = driver.Controller(*site.options), self.own_node(site)
        for name in ("idle", "dead", "written"):
            controller.create(name)
        node.publish("dead", "dead")
        (dead,) = node.mounts()
        idle, target = node.publish("idle", "idle"), node.publish("written", "written")

        def stop_with_a_buffered_write():
            site.process.send_signal(signal.SIGCONT)
            (target / "file").write_text("last")
            site.process.send_signal(signal.SIGSTOP)
            try:
                os.getxattr(target, "system.minfs.all_stored")
            except OSError:
                return True

        servers.until("a closed file is not stored", stop_with_a_buffered_write)
        os.kill(dead, signal.SIGKILL)
        with ThreadPoolExecutor() as threads, ExitStack() as finally_:
            finally_.callback(site.process.send_signal, signal.SIGCONT)
            waiting = threads.submit(node.unpublish, "written", "written")
            with self.assertRaises(driver.Refused) as refused:
                controller.create("new")
            self.assertRegex(str(refused.exception), f"^\\({driver.UNAVAILABLE}, .*MetaServer")
            # This process stands for the kubelet, which looks at a mount before it unmounts it.
            self.assertRaisesRegex(OSError, "Host is down", os.statvfs, idle)
            node.publish("idle", "idle")
            for name in ("idle", "dead"):
                node.unpublish(name, name)
            self.assertFalse(waiting.done())
        waiting.result()
        self.assertEqual(site.minfs("cat", "/volumes/written/file"), b"last")

    def test_a_pod_in_a_user_namespace_owns_its_files(self):
        if tuple(map(int, os.uname().release.split(".")[:2])) < (6, 12):
            self.skipTest("FUSE has id-mapped mounts from Linux 6.12 on")
        self.controller.create("mapped")
        target, mapped = self.node.publish("mapped", "mapped"), servers.local_tree({})
        with subprocess.Popen(["unshare", "--user", "sh", "-c", "echo; exec cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as pod:
            pod.stdout.readline()
            for name in ("uid_map", "gid_map"):
                Path(f"/proc/{pod.pid}/{name}").write_text("0 100000 65536")
            driver.bind_id_mapped(target, mapped, f"/proc/{pod.pid}/ns/user")
            self.addCleanup(subprocess.run, ["umount", "--lazy", mapped], check=True)
            for user, script in [(1000, "echo text >own; chmod 600 own"), (0, "mkdir given; chown 7:8 given; chmod 2770 given")]:
                # The pod cannot enter the directories above its volume.
                subprocess.run(["nsenter", "-U", f"-t{pod.pid}", f"-S{user}", f"-G{user}", "sh", "-ec", script], cwd=mapped, check=True)
        found = [(it.st_uid, it.st_gid, it.st_mode & 0o7777) for it in map(os.stat, (target / "own", target / "given"))]
        self.assertEqual(found, [(1000, 1000, 0o600), (7, 8, 0o2770)])

    def test_a_repair_follows_no_link(self):
        node = self.own_node()
        self.site.fill("/static", {"team/": b"", "other/secret": "secret"})
        pod = Container(node.publish("/static/team", "team"))
        self.site.minfs("mv", "/static/team", "/static/private")
        self.site.minfs("mkdir", "/static/team")
        (first,) = node.mounts()
        pod.run("touch earlier", user=0)
        self.assertEqual(os.listdir(node.publish("/static/team", "second")), [])
        self.site.minfs("rm", "-r", "/static/team")
        self.site.minfs("ln", "-s", "other", "/static/team")
        os.kill(first, signal.SIGKILL)
        servers.until("the repair is refused", lambda: "not a directory: /static/team" in (servers.WORK / "servers.log").read_text())
        self.assertRaises(OSError, (node.kubelet / "team/secret").read_text)

    def test_a_mount_gets_a_token_for_its_volume_alone(self):
        self.site.add_user("node", "write /volumes")
        token = servers.local_tree({"token": self.site.minfs("user", "token", "node")}) / "token"
        node = self.own_node(environment={"MINFS_TOKEN_FILE": str(token)})
        self.controller.create("narrow")
        pod = Container(node.publish("narrow", "narrow"))
        self.assertEqual(pod.run("touch a; sync .; stat -c %u a; chown :77 . a; stat -c %g a", user=0), "0\n77\n")
        words = Path(f"/proc/{node.mounts()[0]}/cmdline").read_text().split("\0")
        narrow = words[words.index("--token-file") + 1]

        def code(*arguments):
            command = [servers.PROGRAMS / "minfs", *self.site.options, *arguments]
            return subprocess.run(command, env={"MINFS_TOKEN_FILE": narrow}, capture_output=True, check=False).returncode

        self.assertEqual((code("touch", "/volumes/narrow/b"), code("touch", "/volumes/b")), (0, 11))
        first, old = self.site.json("user", "list")["users"][-1]["keys"][-1]["id"], Path(narrow).read_text()
        token.write_bytes(self.site.minfs("user", "token", "node"))
        servers.until("the mount has the new token", lambda: Path(narrow).read_text() != old)
        self.site.minfs("user", "key", "node", "--delete", first)
        servers.until("the pod writes with it", lambda: pod.run("touch c && sync c") == "")

    def test_a_clone_that_is_deleted_while_it_is_copied_does_not_appear_afterwards(self):
        controller = self.controller
        controller.create("large")
        self.site.fill("/volumes/large", {f"{n % 20}/{n}": b"" for n in range(1500)})
        clone = threading.Thread(target=code_of, args=(controller.create, "doomed", 10**6, 'volume { id: "large" }'))
        clone.start()
        servers.until("the copy runs", lambda: self.site.attempt("ls", "/volumes/.new").stdout or not clone.is_alive())
        servers.until("it is deleted", lambda: code_of(call, controller.socket, "DeleteVolume", 'id: "doomed"') == 0)
        clone.join()
        servers.until("no copy runs", lambda: not self.site.attempt("ls", "/volumes/.new").stdout)
        self.assertNotIn(b"doomed", self.site.minfs("ls", "/volumes"))

    def test_a_snapshot_and_a_clone_do_not_wait_for_a_frozen_mount_of_another_volume(self):
        node = self.own_node()
        for name in ("frozen", "awake"):
            self.controller.create(name)
        pod = Container(node.publish("frozen", "frozen"))
        self.assertEqual(pod.run("echo queued >file"), "")
        (mount,) = node.mounts()
        os.kill(mount, signal.SIGSTOP)
        try:
            sessions = {it["id"] for it in self.site.json("mounts")}
            call(self.controller.socket, "CreateSnapshot", 'name: "beside" source_volume_id: "awake"')
            self.controller.create("twin", 10**9, 'volume { id: "awake" }')
            self.assertLessEqual(sessions, {it["id"] for it in self.site.json("mounts")})
        finally:
            os.kill(mount, signal.SIGCONT)
        self.assertEqual(pod.run("sync file; cat file").strip(), "queued")

    def test_a_clone_that_is_interrupted_is_whole_or_missing(self):
        controller, files = self.controller, {f"{n % 20}/{n}": str(n).encode() for n in range(1500)}
        controller.create("source")
        self.site.fill("/volumes/source", files)
        self.site.minfs("chmod", "777", "/volumes/source")
        call(controller.socket, "CreateSnapshot", 'name: "snap" source_volume_id: "source"')
        wanted = self.site.tree("/volumes/source")
        self.assertEqual(code_of(controller.create, "small", 100, 'volume { id: "source" }'), driver.OUT_OF_RANGE)
        clone = threading.Thread(target=code_of, args=(controller.create, "clone", 10**6, 'volume { id: "source" }'))
        clone.start()
        servers.until("the copy runs", lambda: self.site.attempt("ls", "/volumes/.new").stdout or not clone.is_alive())
        controller.kill()
        clone.join()
        controller.start()
        servers.until("the clone is made", lambda: code_of(controller.create, "clone", 10**6, 'volume { id: "source" }') == 0)
        call(controller.socket, "DeleteVolume", 'id: "source"')
        servers.until("the restore is made", lambda: code_of(controller.create, "restored", 10**6, 'snapshot { id: "snap" }') == 0)
        for name in ("clone", "restored"):
            self.assertEqual(self.site.tree(f"/volumes/{name}"), wanted)
            self.assertEqual(self.site.json("quota", f"/volumes/{name}")["quota"]["bytes"], 10**6)
            self.assertEqual(Container(self.node.publish(name, name)).run("touch new"), "")
        self.assertEqual(code_of(controller.create, "clone", 10**6), driver.EXISTS)
        self.assertEqual((self.site.minfs("ls", "/volumes/.new"), b"copying" in self.site.minfs("snapshot", "list")), (b"", False))
