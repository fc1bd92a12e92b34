"""A user with Chromium. A test fails if a page has an error of its script, opens an alert, or asks another host."""

import atexit
import functools
import shutil
import unittest
from pathlib import Path
from urllib.parse import quote, urlsplit

import servers
from playwright.sync_api import expect, sync_playwright

expect.set_options(timeout=servers.PATIENCE * 1000)


@functools.cache
def chromium():
    playwright = sync_playwright().start()
    atexit.register(playwright.stop)
    return playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu", "--disable-quic"])


class Case(unittest.TestCase):
    """Each test is signed in as an administrator. `self.dir` is a path for it alone."""

    start_servers = staticmethod(servers.standalone)

    def setUp(self):
        self.servers, self.faults = self.start_servers(), []
        self.dir = "/" + self._testMethodName.replace("_", "-")[5:40].strip("-")
        self.page = self.sign_in(self.servers.key)

    def tearDown(self):
        self.assertEqual(self.faults, [])

    def new_page(self, **options):
        context = chromium().new_context(ignore_https_errors=True, locale="en-GB", timezone_id="Europe/Berlin", **options)
        context.set_default_timeout(servers.PATIENCE * 1000)
        self.addCleanup(context.close)
        page = context.new_page()
        page.on("pageerror", lambda error: self.faults.append(str(error)))
        page.on("console", lambda said: "Content Security Policy" in said.text and self.faults.append(said.text))
        page.on("request", lambda request: self.check_host(request.url))
        page.on("dialog", lambda dialog: (dialog.type == "alert" and self.faults.append(dialog.message), dialog.accept()))
        return page

    def check_host(self, url):
        if url.startswith("http") and urlsplit(url).hostname not in ("127.0.0.1", "localhost"):
            self.faults.append(f"a request to {url}")

    def sign_in(self, key, url=None, **options):
        page = self.new_page(**options)
        page.goto(url or f"{self.servers.url}login")
        page.get_by_label("Access key").fill(key[0])
        page.get_by_label("Secret").fill(key[1])
        page.keyboard.press("Enter")
        expect(page.get_by_role("button", name="Sign out")).to_be_visible()
        return page

    def open(self, path, view="files", more=""):
        return self.page.goto(f"{self.servers.url}{view}?path={quote(path)}{more}")

    def press(self, name, within="body"):
        """Clicks the button or link with this name."""
        scope = self.page.locator(within)
        scope.get_by_role("button", name=name, exact=True).or_(scope.get_by_role("link", name=name, exact=True)).click()

    def answer(self, button, **fields):
        """Fills the dialog in, and sends it."""
        for name, value in fields.items():
            self.page.locator(f"dialog [name={name}]").fill(value)
        self.press(button, "dialog")

    def select(self, *names):
        for name in names:
            self.page.get_by_label(f"Select {name}", exact=True).check()

    def expect_text(self, selector, text):
        expect(self.page.locator(selector)).to_contain_text(text)

    def expect_names(self, names):
        expect(self.page.locator(".name > a")).to_have_text(names)

    def download(self, name, within="body"):
        with self.page.expect_download() as started:
            self.press(name, within)
        return started.value.suggested_filename, Path(started.value.path())

    def drop(self, *paths):
        """Drops local files and folders on the page, as a file manager does."""
        session = self.page.context.new_cdp_session(self.page)
        data = {"items": [], "files": [str(path) for path in paths], "dragOperationsMask": 1}

        def send(kind, y=300):
            session.send("Input.dispatchDragEvent", {"type": kind, "x": 300, "y": y, "data": data})

        def is_welcome():
            send("dragEnter")
            send("dragOver")
            return self.page.locator("body.dropping").count()

        # Chromium ignores input until it has drawn a new page.
        servers.until("the page offers to take the files", is_welcome)
        # On another element, which gets no dragover before the drop.
        send("drop", y=10)

    def drag_back_to(self, mark):
        """Drags the slider from its end to a little behind a mark."""
        expect(self.page.get_by_role("slider")).to_be_enabled()
        axis = self.page.locator("#axis").bounding_box()
        middle = axis["y"] + axis["height"] / 2
        self.page.mouse.move(axis["x"] + axis["width"], middle)
        self.page.mouse.down()
        self.page.mouse.move(axis["x"] + axis["width"] * int(mark.get_attribute("data-position")) / 1000 + 4, middle, steps=8)
        self.page.mouse.up()
        expect(self.page.locator("#listing")).to_have_attribute("data-at", mark.get_attribute("data-at"))

    def mark_before_harm(self):
        """The last mark before files were first changed or deleted."""
        return self.page.locator(".marks > svg:has(+ svg > :is(rect.changed, rect.deleted))").first
