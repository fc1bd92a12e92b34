"""The CSI driver with real mounts, and what a pod sees of each crash. tests/install/csi.py has csi-sanity and Kubernetes."""

import os
import signal
import subprocess
import threading
import unittest
from pathlib import Path

import driver
from driver import Container, call, code_of, servers


class Volumes(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.site = servers.standalone()
        cls.controller, cls.node = driver.Controller(*cls.site.options), driver.Node(*cls.site.options)
        cls.addClassCleanup(subprocess.run, ["umount", "--lazy", cls.node.kubelet], check=True)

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

    def test_a_repair_keeps_a_container_read_only_that_the_driver_was_not_told_of(self):
        node = driver.Node(*self.site.options)
        self.addCleanup(subprocess.run, ["umount", "--lazy", node.kubelet], check=True)
        self.controller.create("sidecar")
        target = node.publish("sidecar", "pod")
        writer, reader, nested = Container(target), Container(target, access="ro"), Container(target)
        inner = ["sh", "-c", 'mkdir "$0" && mount -t tmpfs none "$0"', nested.data / "tmp"]
        subprocess.run(["nsenter", f"--mount=/proc/{nested.process.pid}/ns/mnt", *inner], check=True)
        for name in ["first", "second"]:
            device = writer.run("stat -c %d .")
            os.kill(node.mounts()[0], signal.SIGKILL)
            servers.until("it is back", lambda device=device: (now := writer.run("stat -c %d .")) != device and now.strip().isdigit())
            servers.until("the writer writes", lambda name=name: writer.run(f"echo text >{name} && sync {name}") == "")
            self.assertRegex(reader.run(f"cat {name}; touch other", user=0), "text\n.*Read-only")
            self.assertIn("Read-only", nested.run("touch tmp/private", user=0))
        self.assertEqual(Container(target).run("touch restarted"), "")

    def test_a_repair_keeps_a_read_only_sub_path_inside_a_writable_volume(self):
        node = driver.Node(*self.site.options)
        self.addCleanup(subprocess.run, ["umount", "--lazy", node.kubelet], check=True)
        self.controller.create("settings")
        target, sub_path = node.publish("settings", "pod"), node.kubelet / "volume-subpaths/conf"
        other = Container(target)
        self.assertEqual(other.run("mkdir conf; echo good >conf/f; sync conf/f"), "")
        sub_path.mkdir(parents=True)
        subprocess.run(["mount", "--bind", target / "conf", sub_path], check=True)
        pod = Container(target)
        inner = ["sh", "-c", 'mount --rbind "$0" "$1" && mount --make-rslave "$1" && mount -o remount,bind,ro "$1"', sub_path, pod.data / "conf"]
        subprocess.run(["nsenter", f"--mount=/proc/{pod.process.pid}/ns/mnt", *inner], check=True)
        self.assertRegex(pod.run("echo data >file && sync file && echo written; echo bad >conf/f"), "written\n.*Read-only")
        device = other.run("stat -c %d .")
        os.kill(node.mounts()[0], signal.SIGKILL)
        servers.until("it is back", lambda: (now := other.run("stat -c %d .")) != device and now.strip().isdigit())
        servers.until("the other container writes", lambda: other.run("touch new && sync new") == "")
        self.assertRegex(pod.run("cat conf/f; echo bad >conf/f", user=0), "good\n.*Read-only")

    def test_a_repair_finds_a_container_after_chroot_or_the_end_of_its_main_thread(self):
        node = driver.Node(*self.site.options)
        self.addCleanup(subprocess.run, ["umount", "--lazy", node.kubelet], check=True)
        for name, last in [
            ("jail", "os.chroot('/usr'); print(flush=True)"),
            ("thread", "print(flush=True); ctypes.CDLL(None).pthread_exit(0)"),
        ]:
            self.controller.create(name)
            others, target = node.mounts(), node.publish(name, name)
            writer, reader = Container(target, last=last), Container(target, access="ro", last=last)
            device = writer.run("stat -c %d .")
            os.kill(next(pid for pid in node.mounts() if pid not in others), signal.SIGKILL)
            servers.until("it is back", lambda it=writer, old=device: (now := it.run("stat -c %d .")) != old and now.strip().isdigit())
            servers.until("the writer writes", lambda it=writer: it.run("echo text >file && sync file") == "")
            self.assertRegex(reader.run("cat file; touch other", user=0), "text\n.*Read-only")

    def test_a_repair_keeps_a_mount_namespace_read_only_that_no_thread_is_in(self):
        node = driver.Node(*self.site.options)
        self.addCleanup(subprocess.run, ["umount", "--lazy", node.kubelet], check=True)
        self.controller.create("hidden")
        target = node.publish("hidden", "pod")
        reader = Container(target, access="ro")
        # The descriptor holds the namespace, while the container's only process waits in a user namespace.
        with open(reader.namespace) as namespace:
            reader.end()
            reader.namespace = f"/proc/{os.getpid()}/fd/{namespace.fileno()}"
            script = 'umount -l "$0" && exec unshare --map-root-user --mount sh -c "echo && exec cat"'
            command = ["unshare", "--mount", "sh", "-c", script, node.kubelet]
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as away:
                self.assertTrue(away.stdout.readline())
                os.kill(node.mounts()[0], signal.SIGKILL)
                servers.until("it is back", lambda: "/volumes/hidden is back" in (servers.WORK / "servers.log").read_text())
                self.assertIn("Read-only", reader.run("touch other", user=0))

    def test_nested_and_replaced_sub_paths_are_repaired_and_can_be_unmounted(self):
        node = driver.Node(*self.site.options)
        self.addCleanup(subprocess.run, ["umount", "--lazy", node.kubelet], check=True)
        self.controller.create("nested")
        target = node.publish("nested", "pod")
        pod, places = Container(target), {path: node.kubelet / "volume-subpaths" / path.replace("/", "-") for path in ["s", "s/deep", "f"]}
        self.assertEqual(pod.run("mkdir -p s/deep; echo old >f; sync f"), "")
        for path, place in places.items():
            place.parent.mkdir(exist_ok=True)
            place.touch() if path == "f" else place.mkdir()
            subprocess.run(["mount", "--bind", target / path, place], check=True)
        log, back = servers.WORK / "servers.log", "/volumes/nested is back"
        for text in ["first", "second", "third"]:
            servers.until("it writes", lambda text=text: pod.run(f"echo {text} >new && mv new f && touch s/deep/{text} && sync .") == "")
            repairs = log.read_text().count(back)
            os.kill(node.mounts()[0], signal.SIGKILL)
            servers.until("it is back", lambda repairs=repairs: log.read_text().count(back) > repairs)
            self.assertEqual(places["f"].read_text(), f"{text}\n")
            self.assertTrue((places["s/deep"] / text).exists() and (places["s"] / "deep" / text).exists())
        # What cannot be bound there must not leave the node's disk bare.
        servers.until("it writes", lambda: pod.run("rm f && mkdir f && rm -r s/deep && ln -s . s/deep && sync .") == "")
        os.kill(node.mounts()[0], signal.SIGKILL)
        servers.until("it is back", lambda: log.read_text().count(back) > repairs + 1)
        self.assertRaises(OSError, places["f"].write_text, "stray")
        self.assertRaises(OSError, (places["s/deep"] / "stray").touch)
        pod.end()
        # As a kubelet does.
        servers.until("all are unmounted", lambda: all([subprocess.run(["umount", it], capture_output=True).returncode for it in places.values()]))
        self.assertNotIn(str(node.kubelet / "volume-subpaths"), Path("/proc/self/mountinfo").read_text())
        node.unpublish("nested", "pod")

    def test_a_repair_follows_no_link(self):
        node = driver.Node(*self.site.options)
        self.addCleanup(subprocess.run, ["umount", "--lazy", node.kubelet], check=True)
        self.site.fill("/static", {"team/": b"", "other/secret": "secret"})
        pod = Container(node.publish("/static/team", "team"))
        self.site.minfs("mv", "/static/team", "/static/private")
        self.site.minfs("mkdir", "/static/team")
        self.assertEqual(code_of(node.publish, "/static/team", "second"), driver.PRECONDITION)
        self.site.minfs("rm", "-r", "/static/team")
        self.site.minfs("ln", "-s", "other", "/static/team")
        os.kill(node.mounts()[0], signal.SIGKILL)
        servers.until("the repair is refused", lambda: "not a directory: /static/team" in (servers.WORK / "servers.log").read_text())
        self.assertNotEqual(pod.run("cat secret", user=0), "secret")

    def test_a_mount_gets_a_token_for_its_volume_alone(self):
        self.site.add_user("node", "write /volumes")
        token = servers.local_tree({"token": self.site.minfs("user", "token", "node")}) / "token"
        node = driver.Node(*self.site.options, environment={"MINFS_TOKEN_FILE": str(token)})
        self.addCleanup(subprocess.run, ["umount", "--lazy", node.kubelet], check=True)
        self.controller.create("narrow")
        pod = Container(node.publish("narrow", "narrow"))
        self.assertEqual(pod.run("touch a; sync .; stat -c %u a; chown :77 . a; stat -c %g a", user=0), "0\n77\n")
        words = Path(f"/proc/{node.mounts()[0]}/cmdline").read_text().split("\0")
        narrow = f"/proc/{node.process.pid}/root{words[words.index('--token-file') + 1]}"

        def code(*arguments):
            command = [servers.PROGRAMS / "minfs", *self.site.options, *arguments]
            return subprocess.run(command, env={"MINFS_TOKEN_FILE": narrow}, capture_output=True, check=False).returncode

        self.assertEqual((code("touch", "/volumes/narrow/b"), code("touch", "/volumes/b")), (0, 11))
        first, old = self.site.json("user", "list")["users"][-1]["keys"][-1]["id"], Path(narrow).read_text()
        token.write_bytes(self.site.minfs("user", "token", "node"))
        servers.until("the mount has the new token", lambda: Path(narrow).read_text() != old)
        self.site.minfs("user", "key", "node", "--delete", first)
        servers.until("the pod writes with it", lambda: pod.run("touch c && sync c") == "")

    def test_volumes_come_back_after_each_crash_and_nothing_reaches_the_disk_of_the_node(self):
        node = driver.Node(*self.site.options)
        self.addCleanup(subprocess.run, ["umount", "--lazy", node.kubelet], check=True)
        self.controller.create("crash")
        follows, stays = Container(node.publish("crash", "p1")), Container(node.publish("crash", "p2"), "private")
        reader = Container(node.publish("crash", "p3", readonly=True))
        sub_paths = [node.kubelet / "volume-subpaths" / name for name in "abc"]
        follows.run("echo synced >file; mkdir sub; ln file sub; sync file")
        for sub_path in sub_paths:
            sub_path.mkdir(parents=True)
            subprocess.run(["mount", "--bind", node.kubelet / "p1/sub", sub_path], check=True)

        def stop():
            node.process.terminate()
            self.assertEqual(node.process.wait(), 0)

        for name, crash in [
            ("killed", lambda: os.kill(node.mounts()[0], signal.SIGKILL)),
            ("ended", lambda: os.kill(node.mounts()[0], signal.SIGTERM)),
            ("container", node.kill),
            ("driver", lambda: (node.process.kill(), node.process.wait())),
            ("stopped", stop),
        ]:
            device = follows.run("stat -c %d .")
            crash()
            if node.process.poll() is not None:
                servers.until("its mount ends", lambda: "not connected" in follows.run("stat -f .; touch stray") or "can't cd" in follows.run(":"))
                node.start()
            servers.until(f"back after {name}", lambda device=device: (now := follows.run("stat -c %d .")) != device and now.strip().isdigit())
            # Beside a process with a user namespace, it is read-only for a moment.
            servers.until("it writes", lambda name=name: follows.run(f"cat file; touch {name}; sync .") == "synced\n")
            servers.until("the reader is back", lambda: "Read-only" in reader.run("touch other"))
            self.assertNotEqual(stays.run("stat -f . >/dev/null && touch stray"), "")
        servers.until("the subPath is back", lambda: all(os.path.exists(it / "file") for it in sub_paths))
        self.assertLessEqual(Path("/proc/self/mountinfo").read_text().count("volume-subpaths"), 3 * 6)
        stays.end()
        self.assertEqual(Container(node.kubelet / "p2", "private").run("cat file"), "synced\n")
        reader.end()
        node.unpublish("crash", "p3")
        self.assertEqual(follows.run("cat file"), "synced\n")
        follows.end()
        # As a kubelet does.
        servers.until("the subPath is unmounted", lambda: all([subprocess.run(["umount", it], capture_output=True).returncode for it in sub_paths]))
        # It would fail if a file were below the mounts.
        node.unpublish("crash", "p1")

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
