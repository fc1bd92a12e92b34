"""Every page in both themes and on a phone: axe-core finds nothing serious, and nothing is wider than the window.

With MINFS_SCREENSHOTS, it saves pictures in that directory. Without it, each page is checked in one of the three looks.
"""

import itertools
import os
from pathlib import Path

import samples
import servers
from browser import Case, expect

AXE = (servers.ROOT / "scripts/checks/node_modules/axe-core/axe.min.js").read_text()
PICTURES = os.environ.get("MINFS_SCREENSHOTS")
LOOKS = {"light": ("light", 1280, 800), "dark": ("dark", 1280, 800), "phone": ("light", 375, 740)}
PLAN = "# Survey 2026\n\nSites: north ridge, lake, old quarry\nSamples: 120 for each site\nDeadline: 15 March\n"


class Looks(Case):
    start_servers = staticmethod(servers.cluster)
    turns = itertools.cycle(LOOKS)

    def check(self, name):
        self.page.evaluate(AXE)
        for look in LOOKS if PICTURES else [next(self.turns)]:
            scheme, width, height = LOOKS[look]
            self.page.emulate_media(color_scheme=scheme)
            self.page.set_viewport_size({"width": width, "height": height})
            found = self.page.evaluate("axe.run({iframes: false, resultTypes: ['violations']}).then(it => it.violations)")
            serious = [one for one in found if one["impact"] in ("serious", "critical")]
            self.faults += [f"{name}, {look}: {one['id']}: {one['nodes'][0]['html']}" for one in serious]
            if self.page.evaluate("document.documentElement.scrollWidth") > width:
                self.faults.append(f"{name}, {look}: wider than the window")
            if PICTURES:
                self.page.mouse.move(0, 0)
                self.page.screenshot(path=Path(PICTURES) / f"{name}-{look}.png", full_page=not self.page.locator("dialog").is_visible())
        self.page.set_viewport_size({"width": 1280, "height": 800})

    def check_dialog(self, button, name, within="body"):
        self.press(button, within)
        expect(self.page.get_by_role("dialog")).to_be_visible()
        self.check(name)
        self.page.keyboard.press("Escape")

    def make_history(self, top):
        photos = {f"photos/site-{number:02}.png": samples.png(900, 500 + number) for number in range(12)}
        tables = {f"data/samples-{number}.csv": "site,depth\nlake,4.2\n" * 900 * number for number in range(1, 7)}
        steps = [
            {"plan.md": PLAN, "budget.xlsx": os.urandom(48_000), "permit.pdf": samples.PDF},
            photos | {"map.png": samples.png(1200, 700)},
            tables,
            {"interview.wav": samples.wav(), "drafts/chapter-1.md": PLAN, "drafts/chapter-2.md": PLAN * 9},
        ]
        for number, files in enumerate(steps):
            self.servers.fill(top, files)
            if number % 2 == 1:
                self.servers.minfs("snapshot", "create", f"week-{number}")
            if PICTURES:
                # Each step shall have a mark of its own.
                self.page.wait_for_timeout(2500 + 1500 * number)
        self.servers.minfs("rm", "-r", f"{top}/drafts", f"{top}/budget.xlsx")
        wrecked = {name: "?" for name in list(tables)[:4]}
        self.servers.fill(top, wrecked | {"plan.md": PLAN.replace("120", "12").replace(", lake", ""), "notes.txt": "Oops"})

    def test_pages(self):
        top = "/projects/survey"
        self.servers.minfs("mkdir", "-p", top, "/projects/empty")
        self.make_history(top)
        self.servers.add_user("clara", "write /projects", "read /")
        self.servers.minfs("quota", top, "--bytes", "2M", "--files", "1000")
        self.open(top)
        expect(self.page.get_by_role("slider")).to_be_enabled()
        self.select("plan.md")
        self.check("files")
        for button, within in [("Copy", "#selection"), ("Connect", "body"), ("Share", "body")]:
            self.check_dialog(button, button.lower(), within)
        self.drag_back_to(self.mark_before_harm())
        self.expect_text("tbody tr:first-child", "4 changes")
        self.expect_text("tbody tr:has-text('photos')", "12 items")
        self.check("past")
        self.check_dialog("Restore this folder", "restore")
        for name, path in [("text", "plan.md"), ("image", "map.png"), ("pdf", "permit.pdf"), ("error", "missing")]:
            self.open(f"{top}/{path}")
            if PICTURES and name == "pdf":
                # The browser's viewer does not tell when it has drawn.
                self.page.wait_for_timeout(4000)
            self.check(name)
        self.open(f"{top}/plan.md")
        self.press("Changes")
        expect(self.page.locator(".diff")).to_be_visible()
        self.check("diff")
        self.open("/projects/empty")
        expect(self.page.get_by_role("slider")).to_be_visible()
        self.check("empty")
        self.drop(servers.local_tree({"a.txt": "a"}) / "a.txt")
        self.expect_text("#upload-state", "Upload complete")
        self.check("upload")
        for name, url in [("users", "users"), ("user", "users?user=clara"), ("quotas",) * 2, ("snapshots",) * 2, ("backups",) * 2, ("mounts",) * 2, ("keys",) * 2]:
            self.page.goto(self.servers.url + url)
            self.check(name)
        self.check_dialog("New key", "secret")
        self.page = self.sign_in(self.servers.key, f"{self.servers.url}cluster")
        self.expect_text("#answer", "All is well")
        for number in range(8 if PICTURES else 0):
            self.servers.fill(f"/load-{number}", {str(n): "x" for n in range(number * 37 % 90 + 1)})
            self.page.wait_for_timeout(2000)
        self.check("cluster")
        self.check_dialog("Maintenance: ds1", "maintenance")
        if PICTURES:
            self.servers.kill("ds2")
            self.expect_text("#answer", "NOT HEALTHY")
            self.check("cluster-red")
        self.page = self.new_page()
        self.page.goto(self.servers.url)
        self.check("login")
