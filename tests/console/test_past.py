"""The slider, restores and versions."""

import os
from datetime import datetime
from zoneinfo import ZoneInfo

from browser import Case, expect
from servers import Standalone, local_tree, until


class Past(Case):
    def wreck(self):
        """Returns the tree before."""
        files = {"kept": "k", "changed": "first", "gone": os.urandom(5 << 20), "deep/a/b": "b", "lost/x/y": "y", "lost/empty/": ""}
        self.servers.fill(self.dir, files | {"now-a-link/z": "z", "now-a-folder": "file", "private": "p"})
        self.servers.minfs("ln", "-s", "kept", f"{self.dir}/link")
        self.servers.minfs("mkdir", f"{self.dir}-elsewhere")
        before = self.servers.tree(self.dir)
        self.servers.minfs("rm", "-r", *(f"{self.dir}/{name}" for name in ["gone", "lost", "link", "now-a-link", "now-a-folder"]))
        self.servers.fill(self.dir, {"changed": "wrecked", "deep/a/b": "wrecked", "ransom/note": "pay", "now-a-folder/x": "x"})
        self.servers.minfs("ln", "-s", f"{self.dir}-elsewhere", f"{self.dir}/now-a-link")
        self.servers.minfs("chmod", "600", f"{self.dir}/private")
        return before

    def test_wreck_drag_back_restore_and_undo(self):
        before = self.wreck()
        wrecked = self.servers.tree(self.dir)
        self.page = self.sign_in(self.servers.add_user("writer", f"write {self.dir}"))
        self.open(self.dir)
        self.drag_back_to(self.mark_before_harm())
        states = {"deep": "1 change", "lost": "deleted", "now-a-link": "changed", "ransom": "added", "changed": "changed"}
        states |= {"gone": "deleted", "kept": "", "link": "deleted", "now-a-folder": "changed", "private": "changed"}
        for _ in ["as dragged", "by its URL"]:
            self.expect_names(list(states))
            expect(self.page.locator("td.since")).to_have_text(list(states.values()))
            self.page.reload()
        self.assertEqual(self.download("Download gone")[1].read_bytes(), before["gone"])

        self.press("Restore this folder")
        expect(self.page.locator(".totals .tag")).to_have_text(["7 items to bring back", "5 items to revert", "3 items to delete"])
        self.assertEqual(self.servers.tree(self.dir), wrecked)
        self.answer("Restore")
        self.expect_text(".notice", "Restored")
        self.assertEqual(self.servers.tree(self.dir), before)
        self.assertEqual(self.servers.tree(f"{self.dir}-elsewhere"), {})
        self.assertEqual(self.servers.json("stat", f"{self.dir}/private")["mode"], self.servers.json("stat", f"{self.dir}/kept")["mode"])

        self.press("Undo")
        self.answer("Restore")
        expect(self.page.get_by_role("link", name="ransom", exact=True)).to_be_visible()
        self.assertEqual(self.servers.tree(self.dir), wrecked)

    def test_keyboard_snapshots_and_keeping_what_is_new(self):
        self.servers.fill(self.dir, {"a": "a", "b": "b"})
        self.servers.minfs("snapshot", "create", "monday")
        self.addCleanup(self.servers.minfs, "snapshot", "delete", "monday")
        self.servers.minfs("rm", f"{self.dir}/a")
        self.servers.put(f"{self.dir}/c", "c")
        self.open(self.dir)
        slider = self.page.get_by_role("slider")
        while "snapshot monday" not in slider.get_attribute("aria-valuetext"):
            self.assertNotEqual(slider.input_value(), "0")
            slider.press("ArrowLeft")
        self.expect_names(["a", "b", "c"])
        self.page.get_by_label("Hide unchanged files").check()
        self.expect_names(["a", "c"])
        self.open(self.dir, more="&at=monday")
        self.press("Restore this folder")
        self.page.get_by_label("Keep what was added since").check()
        self.answer("Restore")
        self.expect_text(".notice", "Restored")
        self.assertEqual(self.servers.tree(self.dir), {"a": b"a", "b": b"b", "c": b"c"})

    def test_a_typed_time_is_local_and_a_deleted_parent_comes_back(self):
        self.servers.fill(self.dir, {"a/b/file": "content"})
        local = lambda: datetime.now(ZoneInfo("Europe/Berlin")).strftime("%Y-%m-%dT%H:%M:%S")  # noqa: E731
        then = local()
        until("the next second", lambda: local() != then)
        self.servers.minfs("rm", "-r", f"{self.dir}/a")
        self.open(self.dir)
        expect(self.page.get_by_role("slider")).to_be_enabled()
        self.page.get_by_label("Show the folder at this time").fill(then.removesuffix(":00"))
        self.press("Show")
        for name in ["a", "b", "file"]:
            self.press(name, "tbody")
        self.expect_text("pre", "content")
        self.press("Restore this file")
        self.answer("Restore")
        self.expect_text(".notice", "Restored")
        self.assertEqual(self.servers.tree(self.dir), {"a": None, "a/b": None, "a/b/file": b"content"})

    def test_versions_say_who_and_what_changed(self):
        self.servers.fill(self.dir, {"plan": "one\ntwo\n"})
        self.servers.minfs("snapshot", "create", "first-plan")
        self.page = self.sign_in(self.servers.add_user("editor", f"write {self.dir}"))
        token = self.page.locator("meta[name=token]").get_attribute("content")
        url = f"{self.servers.url}upload?path={self.dir}/plan&size=12&replace=1"
        self.assertEqual(self.page.request.put(url, data="one\n<b>2</b>", headers={"X-Minfs-Token": token}).status, 204)
        self.open(f"{self.dir}/plan")
        expect(self.page.locator(".versions li")).to_contain_text(["Changed · editor@", "Created"])
        self.press("Changes")
        expect(self.page.locator(".diff tbody td:last-child")).to_have_text(["one", "two", "<b>2</b>"])
        self.expect_text(".diff .deleted", "two")
        self.page.go_back()
        self.page.locator(".versions a:has(time)").last.click()
        self.press("Restore this file")
        self.answer("Restore")
        self.expect_text(".notice", "Restored")
        self.assertEqual(self.servers.tree(self.dir), {"plan": b"one\ntwo\n"})
        self.page.get_by_label("From", exact=False).select_option(index=1)
        self.press("Compare")
        self.expect_text(".diff .added", "two")

    def test_a_version_from_before_a_rename_is_restored_under_the_present_name(self):
        self.servers.fill(self.dir, {"draft": "good"})
        self.servers.put(f"{self.dir}/draft", "bad")
        self.servers.minfs("mv", f"{self.dir}/draft", f"{self.dir}/final")
        self.open(f"{self.dir}/final")
        self.page.get_by_label("From", exact=False).select_option(index=2)
        self.press("Compare")
        self.expect_text(".diff .deleted", "good")
        self.page.go_back()
        self.page.locator(".versions a:has(time)").last.click()
        self.expect_text(".then", f"under the former path {self.dir}/draft")
        self.press("Restore this file")
        self.answer("Restore")
        self.expect_text(".notice", "Restored “final”")
        self.assertEqual(self.servers.tree(self.dir), {"final": b"good"})

    def test_a_restore_deletes_nothing_that_its_preview_has_not_shown(self):
        self.servers.fill(self.dir, {"a": "a", "b": "b"})
        self.servers.minfs("snapshot", "create", "previewed")
        self.addCleanup(self.servers.minfs, "snapshot", "delete", "previewed")
        self.servers.minfs("rm", f"{self.dir}/a")
        self.open(self.dir, more="&at=previewed")
        self.press("Restore this folder")
        self.expect_text(".totals", "1 item to bring back")
        self.servers.put(f"{self.dir}/later", "later")
        self.answer("Restore")
        self.expect_text("body", "something else than its preview has shown")
        self.assertEqual(self.servers.tree(self.dir), {"b": b"b", "later": b"later"})

    def test_without_history_a_delete_asks_first(self):
        data, questions = local_tree({}), []
        first = Standalone(data=data).process
        first.kill()
        first.wait()
        with open(data / "config.yaml", "a") as config:
            config.write("history: { keep: 0s }\n")
        self.servers = Standalone(data=data)
        self.addCleanup(self.servers.process.kill)
        self.servers.fill(self.dir, {"a": "a", "b": "b"})
        self.page = self.sign_in(self.servers.key)
        self.page.on("dialog", lambda dialog: questions.append(dialog.message))
        self.open(self.dir)
        self.select("a")
        self.press("Delete")
        self.expect_names(["b"])
        self.assertRegex("".join(questions), "keeps no history")
