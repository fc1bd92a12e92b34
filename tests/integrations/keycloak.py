"""Single sign-on with Keycloak and Chromium, set up as the manual says. `scripts/setup.sh browser s3 keycloak` installs them."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

CACHE = Path.home() / ".cache/minfs"
sys.path += [str(CACHE / "s3"), str(CACHE / "playwright")]
import requests  # noqa: E402
import sites  # noqa: E402
from playwright.sync_api import expect, sync_playwright  # noqa: E402
from sites import servers  # noqa: E402

CONSOLE = "http://localhost:23900/"
ISSUER = "http://127.0.0.1:23901/realms/corp"


def start_keycloak():
    def person(name, *groups):
        details = {"email": f"{name}@example.com", "firstName": name, "lastName": name, "groups": groups}
        return {"username": name, "enabled": True, "credentials": [{"type": "password", "value": name}]} | details

    groups = {"claim.name": "groups", "full.path": "false", "id.token.claim": "true", "userinfo.token.claim": "true"}
    client = {"clientId": "minfs", "secret": "a secret:+", "redirectUris": [f"{CONSOLE}sign-on"], "directAccessGrantsEnabled": True}
    client["attributes"] = {"pkce.code.challenge.method": "S256"}
    client["protocolMappers"] = [{"name": "groups", "protocol": "openid-connect", "protocolMapper": "oidc-group-membership-mapper", "config": groups}]
    realm = {"realm": "corp", "enabled": True, "groups": [{"name": "editors"}], "clients": [client]}
    home = shutil.copytree(CACHE / "keycloak", servers.WORK / "keycloak", ignore=shutil.ignore_patterns("*.tar.gz"))
    (home / "data/import").mkdir(parents=True)
    (home / "data/import/corp-realm.json").write_text(json.dumps(realm | {"users": [person("anna", "editors"), person("bob")]}))
    command = [home / "bin/kc.sh", "start-dev", "--import-realm", "--http-host=127.0.0.1", "--http-port=23901"]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True)

    def answers():
        with suppress(OSError):
            return requests.get(f"{ISSUER}/.well-known/openid-configuration").ok

    return process, lambda: servers.until("Keycloak answers", answers, 400)


def sign_in(browser, name):
    page = browser.new_context().new_page()
    page.goto(f"{CONSOLE}files?path=/photos")
    page.get_by_role("link", name="Sign in with Example Corp").click()
    page.locator("#username").fill(name)
    page.locator("#password").fill(name)
    page.keyboard.press("Enter")
    return page


def main():
    manual = (servers.ROOT / "docs/guides/single-sign-on.md").read_text().split("```yaml\n")[1].split("```")[0]
    manual = manual.replace("https://files.example.com/", CONSOLE).replace("https://id.example.com/realms/corp", ISSUER)
    site = sites.Server("--sign-on", sites.saved(manual, **{"client.secret": "a secret:+\n"}), "--console", "localhost:23900")
    site.fill("/photos", {"cat.txt": "meow"})
    keycloak, wait = start_keycloak()
    expect.set_options(timeout=60_000)
    try:
        wait()
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu", "--disable-quic"])
            anna, bob = sign_in(browser, "anna"), sign_in(browser, "bob")
            expect(anna.locator(".who")).to_have_text("corp.anna")
            expect(anna.locator(".name > a")).to_have_text(["cat.txt"])
            expect(bob.get_by_role("alert")).to_contain_text('no rule of corp admits "bob"')
            if sys.argv[1:]:
                bob.screenshot(path=sys.argv[1])
            form = {"grant_type": "password", "client_id": "minfs", "client_secret": "a secret:+", "scope": "openid"}
            tokens = requests.post(f"{ISSUER}/protocol/openid-connect/token", form | {"username": "anna", "password": "anna"}).json()
            assume = sites.client("sts", site.endpoint).assume_role_with_web_identity
            role = {"RoleArn": "arn:aws:iam::000000000000:role/corp", "RoleSessionName": "test"}
            keys = assume(**role, WebIdentityToken=tokens["id_token"])["Credentials"]
            for other in ("access_token", "refresh_token"):
                assert sites.code_of(assume, **role, WebIdentityToken=tokens[other]) == "InvalidIdentityToken", other
            os.killpg(keycloak.pid, signal.SIGKILL)
            sites.client("s3", site.endpoint, (keys["AccessKeyId"], keys["SecretAccessKey"])).put_object(Bucket="photos", Key="dog.txt")
            anna.reload()
            expect(anna.locator(".name > a")).to_have_text(["cat.txt", "dog.txt"])
    finally:
        with suppress(ProcessLookupError):
            os.killpg(keycloak.pid, signal.SIGKILL)
    print("Keycloak signs anna in and refuses bob; her sessions outlive it")


main()
