"""Invitations and HTTPS: of `minfs server --network`, and of a secured cluster."""

import functools
import subprocess

import servers
from browser import Case


@functools.cache
def open_server():
    return servers.Standalone("--network", "127.0.0.1", "--relay", "127.0.0.1:0")


class OfASingleServer(Case):
    start_servers = staticmethod(open_server)

    def test_an_invitation_connects_until_its_key_is_deleted(self):
        self.assertTrue(self.servers.url.startswith("https://"))
        self.assertTrue(all(cookie["secure"] for cookie in self.page.context.cookies()))
        self.servers.fill(self.dir, {"plan": "the plan"})
        self.servers.minfs("user", "add", "guest")
        self.servers.minfs("user", "grant", "guest", "write", self.dir)
        self.page.goto(f"{self.servers.url}users?user=guest")
        self.press("Invite to mount")
        invitation = self.page.locator("#invitation").inner_text()
        environment = servers.ENVIRONMENT | {"XDG_CONFIG_HOME": str(servers.local_tree({}))}

        def as_guest(*arguments, text=""):
            return subprocess.run([servers.PROGRAMS / "minfs", *arguments], input=text, text=True, capture_output=True, env=environment, timeout=600)

        self.assertIn("as guest", as_guest("connect", text=invitation).stdout)
        self.assertEqual(as_guest("rm", "-r", f"{self.dir}/plan").returncode, 0)
        self.assertEqual(as_guest("put", "-", f"{self.dir}/large", text="x" * 300_000).returncode, 0)
        self.assertEqual(self.servers.tree(self.dir), {"large": b"x" * 300_000})
        self.page.goto(f"{self.servers.url}users?user=guest")
        self.page.get_by_role("button", name="Delete the key").click()
        self.expect_text("main", "There is no key yet")
        self.assertEqual(as_guest("ls", self.dir).returncode, 11)


class OfACluster(OfASingleServer):
    start_servers = staticmethod(servers.cluster)
