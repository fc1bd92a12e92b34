"""Who may do what: sign-ins, rights, keys, other sites, and proxies."""

import http.client
import http.server
import threading
import time
from urllib.parse import urlsplit

import servers
from browser import Case, expect
from servers import until


def serve(case, handler):
    """An HTTP server beside the console. It is the same site for cookies, and another origin."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
    case.addCleanup(server.server_close)
    case.addCleanup(server.shutdown)
    return f"http://127.0.0.1:{server.server_port}"


class Quiet(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass


def sign_out(case, page):
    """Returns a function that tells the status of a console's page for a copy of the session's cookie."""
    [cookie] = page.context.cookies()

    def status(url, view="keys"):
        name = f"minfs_session_{urlsplit(url).port}"
        return case.new_page().request.get(url + view, headers={"Cookie": f"{name}={cookie['value']}"}).status

    case.assertEqual(status(case.servers.url), 200)
    page.get_by_role("button", name="Sign out").click()
    return status


class SingleServer(Case):
    def test_a_sign_out_ends_that_session_for_good(self):
        data = servers.local_tree({})
        self.servers = servers.Standalone(data=data)
        self.addCleanup(self.servers.process.kill)
        leaving, staying = self.sign_in(self.servers.key), self.sign_in(self.servers.key)
        status = sign_out(self, leaving)
        expect(leaving.locator("h1")).to_have_text("Sign in")
        self.assertEqual([status(self.servers.url, view) for view in ["keys", "cluster"]], [401, 401])
        self.assertEqual(staying.reload().status, 200)
        self.assertEqual(self.servers.tree("/"), {})
        self.servers.stop()
        self.servers = servers.Standalone(data=data)
        self.addCleanup(self.servers.process.kill)
        self.assertEqual(status(self.servers.url), 401)

    def test_a_sign_out_needs_no_room_and_outlasts_a_restore_of_an_older_backup(self):
        self.servers, place = servers.Standalone(), servers.local_tree({})
        self.addCleanup(self.servers.process.kill)
        self.servers.minfs("mkdir", "/only")
        self.servers.minfs("quota", "--files", "1", "/")
        self.page = self.sign_in(self.servers.key)
        self.servers.minfs("backup", "create", place)
        status = sign_out(self, self.page)
        expect(self.page.locator("h1")).to_have_text("Sign in")
        self.servers.stop()
        self.servers = servers.Standalone("--restore", place)
        self.addCleanup(self.servers.process.kill)
        self.assertEqual(status(self.servers.url), 401)
        self.sign_in(self.servers.key)

    def test_the_printed_link_signs_in_once(self):
        self.servers = servers.Standalone(on_terminal=True)
        self.addCleanup(self.servers.process.kill)
        first, second = self.new_page(), self.new_page()
        first.goto(self.servers.said["console"])
        expect(first.locator("h1")).to_have_text("All files")
        [cookie] = first.context.cookies()
        self.assertEqual((cookie["httpOnly"], cookie["sameSite"]), (True, "Lax"))
        second.goto(self.servers.said["console"])
        expect(second.locator(".problem")).to_contain_text("used already")
        first.get_by_role("button", name="Sign out").click()
        expect(first.locator("h1")).to_have_text("Sign in")
        self.assertEqual(first.goto(f"{self.servers.url}files").status, 401)

    def test_two_consoles_on_one_host_keep_their_sign_ins(self):
        other = servers.Standalone(on_terminal=True)
        self.addCleanup(other.process.kill)
        self.page.goto(other.said["console"])
        self.press("Sign out")
        expect(self.page.locator("h1")).to_have_text("Sign in")
        self.assertEqual(self.open("/").status, 200)
        for headers, name in [
            ({"X-Forwarded-Host": "example.com:8443"}, "minfs_session_8443"),
            ({"X-Forwarded-Host": "example.com", "X-Forwarded-Port": "9443"}, "minfs_session_9443"),
            ({"X-Forwarded-Host": "[::1]"}, f"minfs_session_{urlsplit(self.servers.url).port}"),
        ]:
            form = dict(zip(["key", "secret"], self.servers.key, strict=True))
            answer = self.new_page().request.post(f"{self.servers.url}login", form=form, headers=headers, max_redirects=0)
            self.assertEqual(answer.headers["set-cookie"].partition("=")[0], name)

    def test_another_origin_changes_nothing(self):
        self.servers.fill(self.dir, {"a": "a"})
        action = f"{self.servers.url}delete?path={self.dir}&item=a"

        class Site(Quiet):
            def do_GET(self):
                self.send_response(200)
                self.send_header("Content-Type", "text/html")
                self.end_headers()
                self.wfile.write(f'<form method="post" action="{action}"><button>Win</button></form>'.encode())

        self.page.goto(serve(self, Site))
        self.press("Win")
        self.expect_text(".problem", "another site")
        # Neither does a request with the cookie alone, or with the token of another sign-in.
        other = self.sign_in(self.servers.key).locator("meta[name=token]").get_attribute("content")
        self.assertEqual([self.page.request.post(action, form={"token": token}).status for token in ["", other]], [403, 403])
        self.assertEqual(self.page.request.get(action).status, 404)
        self.assertEqual(self.servers.tree(self.dir), {"a": b"a"})

    def test_it_works_below_the_path_of_a_proxy(self):
        console = urlsplit(self.servers.url).netloc
        self.servers.fill(self.dir, {"a": "a"})

        class Proxy(Quiet):
            def forward(self):
                if not self.path.startswith(("/kept/", "/cut/")):
                    return self.send_error(404)
                upstream = http.client.HTTPConnection(console)
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                upstream.request(self.command, self.path.removeprefix("/cut"), body, dict(self.headers) | {"Host": console})
                answer = upstream.getresponse()
                self.send_response(answer.status)
                for header in answer.getheaders():
                    self.send_header(*header)
                self.end_headers()
                self.wfile.write(answer.read())
                upstream.close()

            do_GET = do_POST = forward

        proxy = serve(self, Proxy)
        for prefix in ["cut", "kept"]:
            self.page = self.sign_in(self.servers.key, f"{proxy}/{prefix}/files?path={self.dir}")
            self.assertEqual(self.page.context.cookies()[0]["path"], f"/{prefix}")
            self.press("New folder")
            self.answer("Make folder", name=prefix)
            self.expect_text(".notice", prefix)
            self.press("Share a")
            self.answer("Make link")
            self.expect_text("#link", f"{proxy}/{prefix}/shared?")

    def test_public_urls_have_the_endpoint_of_a_proxy(self):
        for options, url in [([], "https://a.example.com"), (["--endpoint", "http://B.example.com:81/"], "http://b.example.com:81")]:
            self.servers = servers.Standalone(*options, "--bucket", "site", on_terminal=True, MINFS_ENDPOINT="https://a.example.com")
            self.addCleanup(self.servers.process.kill)
            self.servers.minfs("public", "--on", "/site")
            self.page.goto(self.servers.said["console"])
            self.open("/site", "share")
            expect(self.page.locator("#public-url")).to_have_text(f"{url}/site/")

    def test_users_grants_quotas_and_snapshots(self):
        self.servers.fill(self.dir, {"a": "a"})
        self.press("Users")
        self.page.get_by_label("Name of the new user").fill("anna")
        self.press("Add user")
        self.page.get_by_label("Right", exact=True).select_option("write")
        self.page.get_by_label("Folder", exact=True).fill(self.dir)
        self.press("Grant")
        expect(self.page.get_by_role("link", name=self.dir)).to_be_visible()
        self.press("New key")
        key = [self.page.locator(selector).text_content() for selector in ["#access-key", "#secret"]]
        self.press("Done", "dialog")
        self.expect_text("main", key[0])
        self.assertNotIn(key[1], self.page.content())
        anna = self.sign_in(key, f"{self.servers.url}files?path={self.dir}")
        expect(anna.locator(".name")).to_have_text(["a"])
        self.press(f"Revoke {self.dir}")
        self.expect_text("main", "sees no files")
        self.assertEqual(anna.reload().status, 403)
        self.press("Delete user")
        expect(self.page.locator("h1")).to_have_text("Users")
        until("her sign-in ends", lambda: anna.reload().status == 401)

        wide = [f"{self.dir}/wide/{number:04}" for number in range(1001)]
        self.servers.minfs("mkdir", "-p", *wide, f"{wide[-1]}/limited")
        self.servers.minfs("quota", "--files", "7", f"{wide[-1]}/limited")
        self.press("Quotas")
        self.expect_text("tbody", f"{wide[-1]}/limited")
        self.page.get_by_label("Folder", exact=True).fill(self.dir)
        self.page.get_by_label("Size", exact=True).fill("1.5 GiB")
        self.press("Set quota")
        self.expect_text("tr:has-text('GiB')", "1 B of 1.5 GiB")
        self.press("Snapshots")
        self.page.get_by_label("Name of the new snapshot").fill("release")
        self.press("Take snapshot")
        self.expect_text("tbody", "release")
        self.assertIn("release", self.servers.minfs("snapshot", "list").decode())
        self.press("Delete the snapshot release")
        expect(self.page.get_by_role("link", name="release")).to_have_count(0)
        self.assertNotIn("release", self.servers.minfs("snapshot", "list").decode())

    def test_it_can_be_turned_off(self):
        without = servers.Standalone("--console", "off")
        without.process.kill()
        self.assertEqual(("S3" in without.said, without.url), (True, ""))


class SecuredCluster(Case):
    start_servers = staticmethod(servers.cluster)

    def test_a_user_can_do_what_the_metaservers_allow(self):
        self.servers.fill(self.dir, {"own/a": "a", "read/b": "b", "hidden/c": "c"})
        key = self.servers.add_user("bert", f"write {self.dir}/own", f"read {self.dir}/read")
        self.page = self.sign_in(key)
        self.assertTrue(self.page.context.cookies()[0]["secure"])
        expect(self.page.locator(".top nav a")).to_have_text(["Files", "Keys"])
        self.open(self.dir)
        self.expect_names(["own", "read"])
        for view in ["files", "preview", "download", "inside", "diff"]:
            self.assertEqual(self.open(f"{self.dir}/hidden/c", view).status, 403, view)
        for view, more in [("cluster", ""), ("drain", "&server=ds1")]:
            self.assertEqual(self.open("/", view, more).status, 403, view)
        token = self.page.locator("meta[name=token]").get_attribute("content")
        for action in ["users?change=add&user=x", "keys?change=add-key&user=admin", "snapshots?name=x", "drain?server=ds1"]:
            self.assertEqual(self.page.request.post(self.servers.url + action, form={"token": token}).status, 403, action)

        self.open(f"{self.dir}/read")
        self.select("b")
        self.press("Delete")
        self.expect_text("#status", "Ask an administrator")
        self.open(f"{self.dir}/own")
        self.select("a")
        self.press("Delete")
        self.press("Undo")
        self.expect_names(["a"])
        wanted = {"user": "bert", "operation": "delete", "path": f"{self.dir}/own/a", "outcome": "done"}
        until("the audit log names the user", lambda: any(wanted.items() <= line.items() for line in self.servers.audit_log()))

        # Another console behind the same proxy knows the sign-in, too.
        self.page.set_extra_http_headers({"X-Forwarded-Host": urlsplit(self.servers.url).netloc})
        self.page.goto(f"{self.servers.start_console()}keys")
        self.press("New key")
        second = [self.page.locator(selector).text_content() for selector in ["#access-key", "#secret"]]
        self.page = self.sign_in(second, f"{self.servers.url}keys")
        self.press(f"Delete the key {key[0]}")
        expect(self.page.locator("tbody code")).to_have_text([second[0]])
        self.press(f"Delete the key {second[0]}")
        until("the sign-in ends", lambda: self.page.request.get(f"{self.servers.url}files").status == 401)

    def test_a_sign_out_holds_at_every_console(self):
        other = self.servers.start_console()
        self.servers.fill(self.dir, {"a": "a"})
        page = self.sign_in(self.servers.add_user("reader", f"read {self.dir}"))
        status = sign_out(self, page)
        expect(page.locator("h1")).to_have_text("Sign in")
        self.assertEqual([status(self.servers.url), status(other)], [401, 401])

    def test_guessing_is_slowed_and_recorded(self):
        url, stranger = self.servers.start_console(), self.new_page().request
        began = time.monotonic()
        # The first ten of a period are free, and the guesses may fall into two periods.
        for guess in range(30):
            self.assertEqual(stranger.post(f"{url}login", form={"key": self.servers.key[0], "secret": str(guess)}).status, 401)
        self.assertGreaterEqual(time.monotonic() - began, 1)
        until("each is recorded", lambda: [line["path"] for line in self.servers.audit_log()].count("login") == 30)

    def test_it_does_not_start_with_the_certificate_of_a_user(self):
        refused = self.servers.attempt("console", "--listen", "127.0.0.1:0")
        self.assertEqual(refused.returncode, 2)
        self.assertIn(b"certificate of a gateway", refused.stderr)
