"""Browsing, uploads, downloads and changes."""

import os
import socket
import tarfile
from urllib.parse import urlsplit

import samples
from browser import Case, expect
from servers import local_tree, read_tree, until

ODD_NAMES = ["<img src=x onerror=alert(1)>", "\"'><script>alert(1)<\u2215script>", "a%2Fb&at=1#+ ?", "two\nlines", " été ", "x" * 255]


class Files(Case):
    def test_dropped_files_and_folders_come_back_as_they_were(self):
        files = {"top/empty/": "", "top/a/b/large": os.urandom(5 << 20), "top/nothing": "", "loose.txt": "loose"}
        # Browsers read a folder in parts of 100 names.
        source = local_tree(files | {f"top/many/{number}": str(number) for number in range(105)} | {f"top/{'n' * 200}": "long"})
        self.servers.minfs("mkdir", self.dir)
        self.open(self.dir)
        self.expect_text(".empty", "Drop files or folders")
        self.drop(source / "top", source / "loose.txt")
        self.expect_text("#upload-detail", "109 uploaded")
        self.expect_names(["top", "loose.txt"])
        self.expect_text("tbody tr:first-child .size", "112 items · 5.0 MiB")
        self.assertEqual(self.servers.tree(self.dir), read_tree(source))
        self.press("Close", "#uploads")

        self.assertEqual(self.download("Download loose.txt")[1].read_bytes(), b"loose")
        name, archive = self.download("Download top")
        unpacked = local_tree({})
        with tarfile.open(archive) as opened:
            opened.extractall(unpacked)
        self.assertEqual((name, read_tree(unpacked / "top")), ("top.tar", read_tree(source / "top")))

    def test_an_upload_asks_before_it_replaces_and_says_why_it_fails(self):
        self.servers.fill(self.dir, {"a": "old"})
        self.servers.minfs("quota", self.dir, "--bytes", "3M")
        source = local_tree({"a": os.urandom(2 << 20), "huge": bytes(4 << 20)})
        self.open(self.dir)
        for button, content in [("Skip existing", b"old"), ("Replace existing", (source / "a").read_bytes())]:
            self.page.locator("#pick-files").set_input_files(source / "a")
            self.press(button)
            self.expect_text("#upload-state", "Upload complete")
            self.assertEqual(self.servers.tree(self.dir), {"a": content})
        self.drop(source / "huge")
        self.expect_text("#upload-errors", "ask an administrator for a larger quota")

    def test_an_upload_that_breaks_leaves_the_old_file(self):
        self.servers.fill(self.dir, {"a": "old"})
        cookie, token = self.page.context.cookies()[0], self.page.locator("meta[name=token]").get_attribute("content")
        size, address = 20 << 20, urlsplit(self.servers.url)
        with socket.create_connection((address.hostname, address.port)) as connection:
            head = f"PUT /upload?path={self.dir}/a&size={size}&replace=1 HTTP/1.1\r\nHost: {address.netloc}\r\n"
            head += f"Cookie: {cookie['name']}={cookie['value']}\r\nX-Minfs-Token: {token}\r\nContent-Length: {size}\r\n\r\n"
            connection.sendall(head.encode() + bytes(size - 1))
            connection.shutdown(socket.SHUT_WR)
            self.assertIn(b"the upload broke off", b"".join(iter(lambda: connection.recv(1 << 16), b"")))
        self.assertEqual(self.servers.tree(self.dir), {"a": b"old"})

    def test_new_folder_rename_copy_move_delete_and_undo(self):
        self.servers.fill(self.dir, {"a.txt": "a", "b/c": "c"})
        self.open(self.dir)
        self.press("New folder")
        self.answer("Make folder", name="b")
        self.expect_text("dialog .problem", "Choose another name")
        self.answer("Make folder", name=" new ")
        self.expect_names(["b", "new", "a.txt"])
        self.select("a.txt")
        self.press("Rename")
        expect(self.page.get_by_label("Name", exact=True)).to_be_focused()
        self.page.keyboard.type("z\n")
        self.expect_names(["b", "new", "z.txt"])
        self.select("b")
        self.press("Copy")
        self.answer("Copy", name="b2")
        self.expect_names(["b", "b2", "new", "z.txt"])
        self.select("b", "z.txt")
        self.press("Move")
        self.answer("Move", folder=f"s3:/{self.dir}/new/")
        self.expect_names(["b", "z.txt"])
        before = self.servers.tree(self.dir)
        self.assertEqual(before, {"b2": None, "b2/c": b"c", "new": None, "new/b": None, "new/b/c": b"c", "new/z.txt": b"a"})
        self.select("all")
        self.press("Delete")
        self.expect_text(".notice", "Deleted 2 items")
        self.expect_names([])
        self.press("Undo")
        self.expect_names(["b", "z.txt"])
        self.assertEqual(self.servers.tree(self.dir), before)

    def test_a_selection_that_is_too_long_for_a_url_is_moved(self):
        names = [f"{number:03}{'é' * 120}" for number in range(100)]
        self.servers.minfs("mkdir", "-p", f"{self.dir}/old", f"{self.dir}/new")
        self.servers.minfs("touch", *(f"{self.dir}/old/{name}" for name in names))
        self.open(f"{self.dir}/old")
        self.select("all")
        self.press("Move")
        self.answer("Move", folder=f"{self.dir}/new")
        self.expect_text(".notice", "Moved 100 items")
        self.expect_names(names)

    def test_a_phone_shows_the_dates_by_which_it_sorts(self):
        self.servers.fill(self.dir, {"a": "a"})
        self.page.set_viewport_size({"width": 375, "height": 740})
        self.open(self.dir, more="&sort=newest")
        expect(self.page.locator("td.date")).to_be_visible()

    def test_pages_filter_and_typed_paths(self):
        names = [f"file-{number:03}" for number in range(250)]
        self.servers.minfs("mkdir", self.dir)
        self.servers.minfs("touch", *(f"{self.dir}/{name}" for name in names))
        self.page.get_by_text("Type a path").click()
        self.page.get_by_role("textbox", name="Path").fill(f" {self.dir[1:]}/ ")
        self.page.keyboard.press("Enter")
        self.expect_names(names[:200])
        self.press("Next page")
        self.expect_names(names[200:])
        self.page.get_by_label("Filter by name").fill("E-01")
        self.expect_names(names[10:20])
        self.page.reload()
        self.expect_names(names[10:20])
        accented = ["Ma\u0308rz-1", "M\u00e4rz-2"]
        self.servers.minfs("touch", *(f"{self.dir}/{name}" for name in accented))
        for typed in ["ma%CC%88rz", "M%C3%84RZ"]:
            self.open(self.dir, more=f"&filter={typed}")
            self.expect_names(accented)
        self.servers.minfs("rm", *(f"{self.dir}/{name}" for name in accented))
        self.assertEqual(self.open(f"{self.dir}/missing").status, 404)
        self.expect_text(".problem", "Check the name")
        self.press("Open the folder above")
        self.expect_names(names[:200])

    def test_odd_names_and_content_are_text(self):
        self.servers.fill(self.dir, {f"{name}/{name}": f"</pre>{name}" for name in ODD_NAMES})
        before = self.servers.tree(self.dir)
        for name in ODD_NAMES:
            shown = name.replace("\n", r"\n").strip()
            self.open(self.dir)
            self.press(shown, "tbody")
            self.expect_text("h1", shown)
            self.press(shown, "tbody")
            self.assertEqual(self.page.locator("pre").text_content(), f"</pre>{name}")
            self.assertEqual(self.page.locator("main img, main script").count(), 0)
        self.open(self.dir)
        self.select("all")
        self.press("Delete")
        self.expect_names([])
        self.press("Undo")
        self.expect_text(".notice", "Brought back")
        self.assertEqual(self.servers.tree(self.dir), before)

    def test_previews_show_media_and_run_nothing(self):
        script = "<script>alert(document.cookie)</script>"
        svg = f'<svg xmlns="http://www.w3.org/2000/svg" width="7" height="7">{script}</svg>'
        media = {"a.PNG": samples.png(5, 3), "a.svg": svg, "a.wav": samples.wav(), "a.webm": samples.webm(self.page), "a.pdf": samples.PDF}
        self.servers.fill(self.dir, media | {"a.html": script, "a.js": "alert(1)", "html.pdf": script, "binary": b"\0\1"})
        for name, selector, size, wanted in [
            ("a.PNG", "img", "naturalWidth", 5),
            ("a.svg", "img", "naturalWidth", 7),
            ("a.wav", "audio", "duration", 1),
            ("a.webm", "video", "videoWidth", 64),
        ]:
            self.open(f"{self.dir}/{name}")
            expect(self.page.locator(f".preview {selector}")).to_have_js_property(size, wanted)
        self.open(f"{self.dir}/a.pdf")
        viewers = lambda: [frame for frame in self.page.frames if frame.url.startswith("chrome-extension:")]  # noqa: E731
        until("the browser's viewer shows the PDF", lambda: self.page.title() and viewers())
        for name, text in [("a.html", script), ("binary", "No preview")]:
            self.open(f"{self.dir}/{name}")
            self.expect_text(".preview", text)
        # Whoever opens the content itself saves it.
        for name in ["a.svg", "a.html"]:
            with self.page.expect_download():
                self.page.evaluate("url => location.assign(url)", f"preview?path={self.dir}/{name}")
        self.open(f"{self.dir}/html.pdf")
        load = "src => new Promise(end => document.head.append(Object.assign(document.createElement('script'), {src, onload: () => end('ran'), onerror: () => end('refused')})))"  # noqa: E501
        self.assertEqual(self.page.evaluate(load, f"preview?path={self.dir}/a.js"), "refused")
        part = self.page.request.get(f"{self.servers.url}download?path={self.dir}/a.js", headers={"Range": "bytes=2-4"})
        self.assertEqual((part.status, part.body()), (206, b"ert"))

    def test_a_download_goes_on_only_with_its_version(self):
        def get(headers, name="a"):
            return self.page.request.get(f"{self.servers.url}download?path={self.dir}/{name}", headers={"Range": "bytes=1-"} | headers)

        self.servers.fill(self.dir, {"a": "old"})
        old, past = get({}).headers["etag"], "Sun, 06 Nov 1994 08:49:37 GMT"
        self.servers.put(f"{self.dir}/a", "new")
        tag, date = (get({}).headers[name] for name in ["etag", "last-modified"])
        for headers, status in [
            ({"If-Match": old}, 412),
            ({"If-Match": f"W/{tag}"}, 412),
            ({"If-Match": old, "Range": "bytes=9-"}, 412),
            ({"If-Match": old, "If-Unmodified-Since": date}, 412),
            ({"If-Match": f"{old}, {tag}"}, 206),
            ({"If-Match": "*", "If-Unmodified-Since": past}, 206),
            ({"If-Unmodified-Since": past}, 412),
            ({"If-Unmodified-Since": date}, 206),
            ({"If-Unmodified-Since": "no date"}, 206),
            ({"If-Range": old}, 200),
        ]:
            self.assertEqual(get(headers).status, status, headers)
        of_archive = [{"If-Match": tag}, {"If-Match": "*"}, {"If-Unmodified-Since": past}]
        self.assertEqual([get(headers, "").status for headers in of_archive], [412, 200, 200])

    def test_a_folder_is_made_public_and_private_again(self):
        self.servers.fill(self.dir, {"open/a": "public", "b": "private"})
        self.open(self.dir)
        self.press("Share open")
        self.answer("Make public")
        self.expect_text("#public", "public: read")
        self.open(self.dir)
        self.expect_text("table.files .tag", "public: read")
        self.press("Share open")
        url, stranger = self.page.locator("#public-url").text_content(), self.new_page().request
        until("the gateway knows it", lambda: stranger.get(f"{url}a").body() == b"public")
        self.assertEqual(stranger.get(url.replace("/open/", "/b")).status, 403)
        self.answer("Make private")
        self.page.wait_for_url(lambda shown: shown.endswith("/open"))
        self.assertEqual(stranger.get(f"{url}a").status, 403)

    def test_a_shared_link_gives_one_file_until_it_ends(self):
        self.servers.fill(self.dir, {"a": "shared", "b": "private"})
        key = self.servers.add_user("sharer", f"read {self.dir}")
        self.page = self.sign_in(key)
        self.open(self.dir)
        self.press("Share a")
        self.answer("Make link")
        self.expect_text("dialog", "until")
        link, stranger = self.page.locator("#link").text_content(), self.new_page().request
        self.assertEqual(stranger.get(link).body(), b"shared")
        for changed in [link.replace("/a&", "/b&"), link.replace("/a&", "&"), link.replace("until=", "until=9"), f"{link}&at=1"]:
            self.assertEqual(stranger.get(changed).status, 403, changed)
        self.servers.minfs("rm", f"{self.dir}/a")
        self.servers.minfs("ln", "-s", "b", f"{self.dir}/a")
        self.assertIn("symbolic link", stranger.get(link).text())
        self.servers.minfs("rm", f"{self.dir}/a")
        self.servers.put(f"{self.dir}/a", "later")
        self.assertEqual(stranger.get(link).body(), b"later")
        self.press("Done", "dialog")
        self.press("Share a")
        self.page.get_by_role("option", name="1 day").evaluate("option => option.value = '1ms'")
        self.answer("Make link")
        short = self.page.locator("#link").text_content()
        until("the link expires", lambda: "has expired" in stranger.get(short).text())
        self.servers.minfs("user", "key", "sharer", "--delete", key[0])
        until("the link ends with its key", lambda: stranger.get(link).status == 403)

    def test_commands_name_this_folder(self):
        self.servers.minfs("mkdir", "-p", f"{self.dir}/it's here")
        self.open(f"{self.dir}/it's here")
        self.press("Connect")
        self.expect_text("dialog", f"aws --endpoint-url http://127.0.0.1:{urlsplit(self.servers.said['S3']).port} s3 ls")
        self.expect_text("dialog", f'"s3:/{self.dir}/it\'s here/"')
        self.expect_text("dialog", f"minfs --server {self.servers.said['minfs']} mount")
