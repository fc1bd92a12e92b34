"""Single sign-on through STS and the console, with tokens that are wrong in each way."""

import concurrent.futures
import hmac
import html
import json
import re
import ssl
import subprocess
import time
import unittest

import requests
import sites
from provider import CLIENT, Key, Provider
from sites import client, code_of, saved, servers

RULES = [
    {"claims": {"groups": "editors"}, "grants": {"/shared": "write"}},
    {"claims": {"realm_access.roles": "viewer"}, "grants": {"/shared": "read", "/archive": "read"}},
    {"claims": {"sub": "system:serviceaccount:default:app"}, "user": "app"},
    {"claims": {"sub": "system:serviceaccount:default:other"}, "user": "admin"},
    {"claims": {"groups": ["owners", "edito*s"], "amr": "mfa"}, "grants": {"/archive": "write"}},
    {"claims": {"groups": "operators"}, "user": "ops"},
    {"claims": {"email": "boss@example.com"}, "grants": {"/": "administer"}},
]
ANNA = {"sub": "1", "preferred_username": "anna", "groups": ["editors"]}


def settings(provider, console_url, **more):
    entry = {"issuer": provider.issuer, "client_id": CLIENT[0], "client_secret_file": "secret", "name_claim": "preferred_username"}
    return saved({"console_url": console_url, "providers": {"corp": entry | {"rules": RULES} | more}}, secret=CLIENT[1])


def assume(sts, token, role="any", **more):
    arguments = {"RoleArn": f"arn:aws:iam::000000000000:role/{role}", "RoleSessionName": "test", "WebIdentityToken": token}
    keys = sts.assume_role_with_web_identity(**arguments, **more)["Credentials"]
    return keys["AccessKeyId"], keys["SecretAccessKey"]


class OneServer(unittest.TestCase):
    def setUp(self):
        self.provider, host = Provider(), sites.own_host()
        self.site = sites.Server("--sign-on", settings(self.provider, f"http://{host}:13000"), "--bucket", "shared,archive", host=host)
        self.addCleanup(self.site.kill)
        self.sts = client("sts", self.site.endpoint)

    def s3(self, role="any", **claims):
        return client("s3", self.site.endpoint, assume(self.sts, self.provider.token(**claims), role), token="minfs")

    def grants(self):
        return {it["name"]: [f"{one['right']} {one['path']}" for one in it["grants"]] for it in self.site.json("user", "list")["users"]}

    def restart(self, rules):
        self.site.kill()
        self.site.more = ("--sign-on", settings(self.provider, self.site.url, rules=rules)) if rules else ()
        self.site.start()

    def doors(self, person):
        """Returns a function that tries each kind of credential that the person can get."""
        self.provider.person, browser = person, requests.Session()
        page = browser.get(f"{self.site.url}sign-on?provider=corp").text
        form, user = {"token": re.search(r'name="token" content="(.*?)"', page)[1]}, re.search('"who">(.*?)<', page)[1]
        page = browser.post(f"{self.site.url}share?path=/shared/a", form | {"for": "7d"}).text
        link = self.site.url + html.unescape(re.search(r'href="(.*?)" id="link"', page)[1])
        key = re.search(r"(SSK\w{30,}).*?\b([0-9a-f]{40})\b", browser.post(f"{self.site.url}keys?user={user}&change=add-key", form).text, re.S).groups()
        clients, self.console_key = [self.s3(**person), client("s3", self.site.endpoint, key)], key
        return lambda: {
            *(code_of(it.get_object, Bucket="shared", Key="a") is None for it in clients),
            requests.get(link).ok,
            browser.get(f"{self.site.url}files?path=/shared", allow_redirects=False).status_code == 200,
        }

    def test_every_credential_follows_the_rules_of_today_and_ends_with_its_person(self):
        self.site.put("/shared/a", "text")
        self.site.add_user("ops", "read /shared")
        bert = {"sub": "2", "preferred_username": "bert", "groups": ["operators"]}
        doors = [self.doors(ANNA), self.doors(bert)]
        token = servers.local_tree({}) / "token"
        self.site.minfs("user", "token", "corp.anna", "--to", token)

        def outcomes():
            command = [servers.PROGRAMS / "minfs", *self.site.options, "cat", "/shared/a"]
            by_token = subprocess.run(command, env=servers.ENVIRONMENT | {"MINFS_TOKEN_FILE": token}, capture_output=True)
            return doors[0]() | doors[1]() | {by_token.returncode == 0}

        others = [RULES[0] | {"claims": {"groups": "others"}}, RULES[5] | {"claims": {"groups": "others"}}]
        by_name = [RULES[0] | {"claims": {"preferred_username": "anna"}}, RULES[5] | {"claims": {"preferred_username": "bert"}}]
        for rules, works in [(others, False), (by_name, True), (None, False), (RULES, True)]:
            self.restart(rules)
            self.assertEqual(outcomes(), {works}, rules)
        self.assertEqual(self.site.json("user", "show", "ops")["people"], ["corp.bert"])
        self.assertEqual(self.site.json("user", "show", "corp.bert")["rights"], [
            {"path": "/shared", "right": "read", "as_user": "ops", "rule": {"provider": "corp", "number": 6, "claims": "groups: operators"}},
        ])
        for person in (ANNA, bert):
            name, old = f"corp.{person['preferred_username']}", self.provider.token(**person)
            self.assertIn(b"only from its rules", self.site.attempt("user", "grant", name, "read", "/").stderr)
            self.site.minfs("user", "delete", name)
            self.assertEqual(code_of(assume, sts=self.sts, token=old), "AccessDenied")
            self.s3(**person, iat=int(time.time()) + 2).get_object(Bucket="shared", Key="a")
        self.assertEqual(outcomes(), {False})
        self.assertNotIn(b"SSK", self.site.minfs("user", "keys", "ops"))

    def test_a_key_takes_only_the_session_token_that_came_with_it(self):
        temporary = assume(self.sts, self.provider.token(**ANNA), "any")
        for key, token, code in [
            (self.site.key, None, None),
            (self.site.key, "minfs", "InvalidTokenId"),
            (temporary, "minfs", None),
            (temporary, "narrowed", "InvalidTokenId"),
        ]:
            self.assertEqual(code_of(client("s3", self.site.endpoint, key, token).list_buckets), code, token)

    def test_a_key_from_the_console_is_deleted_by_the_id_that_its_owner_has(self):
        self.site.put("/shared/a", "text")
        outcomes = self.doors(ANNA)
        self.site.minfs("user", "key", "corp.anna", "--delete", self.console_key[0])
        servers.until("only that key ends", lambda: outcomes() == {True, False})

    def test_a_deletion_ends_everybody_who_is_shown_under_that_name(self):
        self.site.add_user("ops", "read /shared")
        person = ANNA | {"preferred_username": "Jörg O'Neil"}
        clients = [self.s3(**person), self.s3(**person | {"sub": "2", "groups": ["operators"]})]
        self.site.minfs("user", "delete", "corp.Jörg O'Neil")
        self.assertNotIn(None, [code_of(it.list_objects, Bucket="shared") for it in clients])

    def test_a_key_is_made_for_the_name_that_the_provider_knows(self):
        self.site.put("/shared/a", "text")
        self.s3(**ANNA | {"preferred_username": "Jörg"}).list_objects(Bucket="shared")
        client("s3", self.site.endpoint, self.site.add_key("corp.Jörg")).get_object(Bucket="shared", Key="a")
        self.assertTrue(self.site.minfs("user", "token", "corp.Jörg"))

    def test_a_renamed_person_is_deleted_by_either_name(self):
        for sub, deleted in [("1", "old"), ("2", "new")]:
            old, new = (ANNA | {"sub": sub, "preferred_username": age + sub} for age in ["old", "new"])
            clients = [self.s3(**old), client("s3", self.site.endpoint, self.site.add_key(f"corp.old{sub}")), self.s3(**new)]
            self.site.minfs("user", "delete", f"corp.{deleted}{sub}")
            self.assertIsNotNone(code_of(clients[2].list_objects, Bucket="shared"))
            self.s3(**old, iat=int(time.time()) + 2).list_objects(Bucket="shared")
            self.assertNotIn(None, [code_of(it.list_objects, Bucket="shared") for it in clients])

    def test_a_person_of_a_shared_user_is_deleted_by_a_former_name_or_her_subject(self):
        self.site.add_user("ops", "read /shared")
        for sub, deleted in [("1", "old1"), ("auth0|ö", "auth0|ö")]:
            old, new = ({"sub": sub, "preferred_username": age + sub[0], "groups": ["operators"]} for age in ["old", "new"])
            clients, token = [self.s3(**old), self.s3(**new)], self.provider.token(**new)
            self.assertIn(b"act as ops", self.site.attempt("user", "token", f"corp.new{sub[0]}").stderr)
            self.assertEqual(self.site.json("user", "delete", f"corp.{deleted}")["also_deleted"], [f"corp.new{sub[0]}"])
            self.assertNotIn(None, [code_of(it.list_objects, Bucket="shared") for it in clients])
            self.assertEqual(code_of(assume, sts=self.sts, token=token), "AccessDenied")
        self.assertEqual(self.site.json("user", "show", "ops")["people"], [])

    def test_a_person_who_has_never_signed_in_is_reported_and_kept_out(self):
        self.s3(**ANNA)
        for name, claims in [("Jörg", {"sub": "2", "preferred_username": "Jörg"}), ("a|3", {"sub": "a|3"})]:
            person = ANNA | {"preferred_username": "carl"} | claims
            token = self.provider.token(**person)
            done = self.site.attempt("user", "delete", f"corp.{name}")
            self.assertEqual((done.returncode, b"corp.SUBJECT" in done.stderr), (3, True), done)
            self.assertEqual(code_of(assume, sts=self.sts, token=token), "AccessDenied")
            self.s3(**person, iat=int(time.time()) + 2).list_objects(Bucket="shared")

    def test_a_restore_keeps_out_the_deleted_people_whom_its_backup_does_not_know(self):
        place = servers.local_tree({})
        older = self.site.json("backup", "create", place)["name"]
        self.s3(**ANNA)
        people = [ANNA, ANNA | {"sub": "2", "preferred_username": "never"}]
        tokens = [self.provider.token(**person) for person in people]
        for person in people:
            self.site.attempt("user", "delete", f"corp.{person['preferred_username']}")
        self.site.minfs("backup", "create", place)
        host = sites.own_host()
        restored = sites.Server("--sign-on", settings(self.provider, f"http://{host}:13000"), "--restore", place / older, host=host)
        self.addCleanup(restored.kill)
        sts = client("sts", restored.endpoint)
        self.assertEqual([code_of(assume, sts=sts, token=token) for token in tokens], ["AccessDenied"] * 2)
        assume(sts, self.provider.token(**ANNA, iat=int(time.time()) + 2))

    def test_a_rule_can_have_the_most_grants_and_the_list_of_users_has_pages(self):
        folders = [f"{'folder/' * 100}{number}" for number in range(256)]
        self.site.minfs("mkdir", "-p", f"/shared/{folders[-1]}")
        self.restart([{"claims": {"staff": "True"}, "grants": {f"/shared/{it}": "write" for it in folders}}])
        people = [self.s3(sub=str(number), preferred_username=f"p{number}", staff=True) for number in range(8)]
        people[0].put_object(Bucket="shared", Key=f"{folders[-1]}/a")
        self.assertEqual(code_of(people[0].put_object, Bucket="shared", Key="a"), "AccessDenied")
        self.assertEqual([len(it) for it in self.grants().values()], [1] + [256] * 8)

    def test_an_older_token_gives_nothing_to_somebody_whose_refusal_was_not_stored(self):
        old = self.provider.token(**ANNA)
        self.assertEqual([code_of(self.s3, **ANNA | {"groups": []}), code_of(assume, sts=self.sts, token=old)], ["AccessDenied"] * 2)
        self.s3(**ANNA)

    def test_a_wrong_token_is_refused_with_its_reason_and_without_its_text(self):
        own, now = self.provider, int(time.time())
        self.site.minfs("user", "add", "corp.carl")
        self.s3(**ANNA)
        invalid, denied = "InvalidIdentityToken", "AccessDenied"
        for wrong, code, why in [
            ({"iss": "https://other.example"}, invalid, "issuer"),
            ({"aud": "other"}, invalid, "audience"),
            ({"aud": None}, invalid, "lacks the claim aud"),
            ({"exp": None}, invalid, "lacks the claim exp"),
            ({"exp": now - 2}, "ExpiredTokenException", "expired"),
            ({"nbf": now + 600}, invalid, "not valid yet"),
            ({"header": {"alg": "none"}, "sign": lambda _: b""}, invalid, "accepted algorithm"),
            ({"header": {"alg": "HS256"}, "sign": lambda it: hmac.digest(CLIENT[1].encode(), it, "sha256")}, invalid, "not accepted"),
            ({"header": {"kid": own.keys[1].id}}, invalid, "not accepted"),
            ({"events": {"logout": {}}}, invalid, "proves no sign-in"),
            ({"sign": Key().sign}, invalid, "signature is wrong"),
            ({"key": own.keys[2]}, invalid, "no such key"),
            ({"sub": "2", "preferred_username": "nobody", "groups": ["editors2"]}, denied, "no rule"),
            ({"sub": "2", "preferred_username": "boss", "groups": [], "email": "boss@example.com"}, denied, "no rule"),
            ({"sub": "2"}, denied, "corp.anna is somebody else"),
            ({"sub": "3", "preferred_username": "carl"}, denied, "corp.carl is somebody else"),
            ({"sub": "3", "preferred_username": None}, denied, "cannot name a user"),
            ({"sub": "system:serviceaccount:default:app", "groups": []}, denied, "does not exist"),
        ]:
            token, logged = own.token(**ANNA | wrong), len(self.site.log())
            self.assertEqual(code_of(assume, sts=self.sts, token=token), code, wrong)
            servers.until(f"the log has {why}", lambda why=why, logged=logged: why in self.site.log()[logged:])
            self.assertNotIn(token.split(".")[1][:30], self.site.log())
        for more in ({"Policy": "{}"}, {"PolicyArns": [{"arn": "arn:aws:iam::aws:policy/Any"}]}):
            self.assertEqual(code_of(assume, sts=self.sts, token=own.token(**ANNA), **more), "InvalidParameterValue")
        self.assertEqual(self.grants(), {"admin": ["administer /"], "corp.anna": ["write /shared"], "corp.carl": []})

    def test_rules_give_grants_and_a_session_needs_no_provider(self):
        own, anna = self.provider, self.s3(key=self.provider.keys[1], **ANNA)
        anna.put_object(Bucket="shared", Key="a")
        self.assertEqual(code_of(anna.list_objects_v2, Bucket="archive"), "AccessDenied")
        self.s3(**ANNA, realm_access={"roles": ["viewer"]})
        self.assertEqual(self.grants()["corp.anna"], ["read /archive", "write /shared"])
        self.assertEqual(self.site.json("apply", "--prune", saved("users:"))["changes"], [])

        own.keys.append(Key())
        self.s3(key=own.keys[-1], **ANNA)
        fetches = own.fetches
        for _ in range(3):
            self.assertEqual(code_of(self.s3, header={"kid": "unknown"}, **ANNA), "InvalidIdentityToken")
        self.assertEqual(own.fetches, fetches)

        own.is_away = True
        self.s3(**ANNA)
        self.site.kill()
        self.site.start()
        anna.put_object(Bucket="shared", Key="b")
        self.assertEqual(code_of(self.s3, **ANNA), "IDPCommunicationError")
        own.is_away = False
        servers.until("the provider is asked again", lambda: code_of(self.s3, **ANNA | {"groups": []}) == "AccessDenied")
        servers.until("her key loses the rule", lambda: code_of(anna.put_object, Bucket="shared", Key="c") == "AccessDenied")

    def test_a_session_has_only_the_rights_of_its_own_token(self):
        old = self.provider.token(**ANNA, amr=["mfa"])
        weak, strong = self.s3(**ANNA), self.s3(**ANNA, amr=["pwd", "mfa"])
        self.s3(**ANNA)
        self.assertEqual([code_of(it.put_object, Bucket="archive", Key="a") for it in (weak, strong)], ["AccessDenied", None])
        self.assertEqual(code_of(weak.copy_object, Bucket="shared", Key="a", CopySource="archive/a"), "AccessDenied")
        self.assertEqual([it["Name"] for it in weak.list_buckets()["Buckets"]], ["shared"])
        # The provider leaves the claim out when her last group is removed.
        self.assertEqual(code_of(self.s3, **ANNA | {"groups": None}), "AccessDenied")
        servers.until("her keys lose the group", lambda: code_of(strong.list_objects_v2, Bucket="archive") == "AccessDenied")
        self.assertEqual(code_of(assume, sts=self.sts, token=old), "AccessDenied")
        self.assertEqual(self.grants()["corp.anna"], [])

    def test_a_bucket_policy_does_not_let_in_a_key_that_has_lost_its_rules(self):
        anna = self.s3(**ANNA)
        named = {"Effect": "Allow", "Principal": {"AWS": "corp.anna"}, "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::archive"}
        self.site.s3.put_bucket_policy(Bucket="archive", Policy=json.dumps({"Version": "2012-10-17", "Statement": [named]}))
        servers.until("the policy lets her in", lambda: code_of(anna.list_objects_v2, Bucket="archive") is None)
        self.assertEqual(code_of(self.s3, **ANNA | {"groups": None}), "AccessDenied")
        servers.until("her key is refused", lambda: code_of(anna.list_objects_v2, Bucket="archive") == "AccessDenied")

    def test_a_person_with_all_the_keys_she_can_have_signs_in_and_loses_a_group(self):
        anna = self.s3(**ANNA)
        for _ in range(16):
            self.site.minfs("user", "key", "corp.anna")
        self.s3(**ANNA)
        self.assertEqual(code_of(self.s3, **ANNA | {"groups": []}), "AccessDenied")
        servers.until("her key loses the rule", lambda: code_of(anna.put_object, Bucket="shared", Key="c") == "AccessDenied")

    def test_who_loses_the_group_of_a_shared_user_loses_that_user_and_the_others_keep_it(self):
        self.site.add_user("ops", "read /archive")
        anna, bert = ({"sub": name, "preferred_username": name, "groups": ["operators"]} for name in ("anna", "bert"))
        old = self.provider.token(**anna)
        sessions = [self.s3(**anna), self.s3(**bert)]

        def codes():
            return [code_of(it.list_objects_v2, Bucket="archive") for it in sessions]

        self.assertEqual((codes(), code_of(sessions[0].list_objects_v2, Bucket="shared")), ([None, None], "AccessDenied"))
        self.assertEqual(code_of(self.s3, **anna | {"groups": None}), "AccessDenied")
        servers.until("her key ends", lambda: codes() == ["InvalidAccessKeyId", None])
        self.assertEqual(code_of(assume, sts=self.sts, token=old), "AccessDenied")
        self.assertEqual(self.grants(), {"admin": ["administer /"], "ops": ["read /archive"]})

    def test_a_link_ends_when_its_person_stays_away_and_works_again_after_a_sign_in(self):
        self.site.kill()
        self.site.more = ("--sign-on", settings(self.provider, self.site.url, keys_last="5s"))
        self.site.start()
        self.site.put("/shared/a", "text")
        self.provider.person, browser = ANNA, requests.Session()
        token = re.search(r'name="token" content="(.*?)"', browser.get(f"{self.site.url}sign-on?provider=corp").text)[1]
        page = browser.post(f"{self.site.url}share?path=/shared/a", {"token": token, "for": "7d"}).text
        link = self.site.url + html.unescape(re.search(r'href="(.*?)" id="link"', page)[1])
        self.assertIn("would outlive", browser.post(f"{self.site.url}keys?user=corp.anna&change=invite", {"token": token}).text)
        servers.until("the link ends", lambda: not requests.get(link).ok)
        servers.until("it works again", lambda: requests.get(f"{self.site.url}sign-on?provider=corp").ok and requests.get(link).text == "text")

    def test_a_file_gives_no_new_user_the_uid_of_a_person(self):
        self.s3(**ANNA)
        uid = next(user["uid"] for user in self.site.json("user", "list")["users"] if user["name"] == "corp.anna")
        done = self.site.attempt("apply", saved({"users": {"zoe": {"uid": uid}}}))
        self.assertIn(b"corp.anna has the uid", done.stderr)
        self.assertNotIn("zoe", self.grants())

    def test_a_web_page_can_call_sts(self):
        origin = {"Origin": "https://app.example"}
        asked = requests.options(self.site.endpoint, headers=origin | {"Access-Control-Request-Method": "POST"})
        form = {"Action": "AssumeRoleWithWebIdentity", "WebIdentityToken": self.provider.token(**ANNA)}
        for answer in (asked, requests.post(self.site.endpoint, form, headers=origin)):
            self.assertTrue(answer.ok and "access-control-allow-origin" in answer.headers, answer.text)

    def test_a_new_signing_key_may_have_the_id_of_the_old_one(self):
        own, new = self.provider, Key()
        self.s3(**ANNA)
        new.id = new.public["kid"] = own.keys[0].id
        old, own.keys[0] = own.keys[0], new
        self.s3(**ANNA)
        fetches = own.fetches
        self.assertEqual((code_of(self.s3, key=old, **ANNA), own.fetches), ("InvalidIdentityToken", fetches))

    def test_grants_follow_the_subject(self):
        self.site.add_user("app")
        app = {"sub": "system:serviceaccount:default:app"}
        self.s3(**ANNA | app)
        self.s3(**ANNA | app | {"preferred_username": "ann"})
        self.assertEqual(self.grants(), {"admin": ["administer /"], "app": [], "corp.anna": [], "corp.ann": ["write /shared"]})
        for groups, grants in [(["editors"], ["write /shared"]), (["others"], [])]:
            self.s3(**ANNA | app | {"preferred_username": "ann", "groups": groups})
            self.assertEqual(self.grants()["corp.ann"], grants)

    def test_a_provider_may_close_tls_without_notice(self):
        own, top, tls = self.provider, servers.local_tree({}), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=id -addext subjectAltName=IP:127.0.0.1 -keyout key -out ca.pem"
        subprocess.run(command.split(), cwd=top, check=True, capture_output=True)
        tls.load_cert_chain(top / "ca.pem", top / "key")
        # Its answers have no length, and Python's server sends no close_notify.
        own.socket, own.issuer = tls.wrap_socket(own.socket, server_side=True), own.issuer.replace("http:", "https:")
        self.site.kill()
        self.site.more = ("--sign-on", settings(own, self.site.url, ca_file=str(top / "ca.pem")))
        self.site.start()
        self.s3(**ANNA)

    def test_a_workload_gets_its_user_until_its_key_ends(self):
        self.site.add_user("app", "read /archive")
        token = self.provider.token(sub="system:serviceaccount:default:app")
        with concurrent.futures.ThreadPoolExecutor(24) as pool:
            keys = list(pool.map(lambda _: assume(self.sts, token, "app"), range(24)))
        self.assertEqual(len({id[:21] for id, _ in keys}), 1)
        self.assertEqual(code_of(assume, sts=self.sts, token=token, role="admin"), "AccessDenied")
        (id, secret), origin, wrong = keys[0], keys[0][0][:21], "SignatureDoesNotMatch"
        self.assertEqual(requests.post(f"{self.site.url}login", {"key": id, "secret": secret}).status_code, 401)
        app = client("s3", self.site.endpoint, keys[0])
        self.assertEqual([code_of(app.list_objects_v2, Bucket=it) for it in ("archive", "shared")], [None, "AccessDenied"])
        for other, code in [(f"P{int(id[22:]) + 1}", wrong), (f"C{id[22:]}", wrong), (f"P{1:010}", "ExpiredToken"), ("", wrong)]:
            self.assertEqual(code_of(client("s3", self.site.endpoint, (origin + other, secret)).list_buckets), code)
        self.site.minfs("user", "key", "app", "--delete", origin)
        servers.until("the session ends", lambda: code_of(app.list_buckets) == "InvalidAccessKeyId")

    def test_a_person_signs_in_after_a_restore_without_the_secrets_key(self):
        self.s3(**ANNA)
        place, host = servers.local_tree({}), sites.own_host()
        self.site.minfs("backup", "create", "--with-content", place)
        restored = sites.Server("--sign-on", settings(self.provider, f"http://{host}:13000"), "--restore", place, host=host)
        self.addCleanup(restored.kill)
        key = assume(client("sts", restored.endpoint), self.provider.token(**ANNA))
        client("s3", restored.endpoint, key).put_object(Bucket="shared", Key="a")

    def test_the_audit_log_of_a_single_server_has_the_sign_ins(self):
        self.site.kill()
        config, log = self.site.data / "config.yaml", servers.local_tree({}) / "audit.log"
        config.write_text(config.read_text().replace("logging: {", f'logging: {{ record: "{log}",'))
        self.site.start()
        self.s3(**ANNA)
        servers.until("it is there", lambda: re.search("corp.anna.*AssumeRoleWithWebIdentity", log.read_text()))

    def test_the_console_takes_a_code_once_and_only_in_its_browser(self):
        own, begin = self.provider, f"{self.site.url}sign-on?provider=corp&next=files%3Fpath%3D/shared"
        own.person, own.more = ANNA | {"groups": None}, {"groups": ["editors"]}

        def way_back(browser):
            at_provider = browser.get(begin, allow_redirects=False).headers["location"]
            return requests.get(at_provider, allow_redirects=False).headers["location"]

        browser, other = requests.Session(), requests.Session()
        back, cookies = way_back(browser), browser.cookies.copy()
        self.assertEqual(other.get(back).status_code, 403)
        page = browser.get(back)
        self.assertEqual((page.url, '"who">corp.anna<' in page.text), (f"{self.site.url}files?path=/shared", True))
        self.assertIn("used already", requests.get(back, cookies=cookies).text)
        stolen = re.search(r"code=\w+", way_back(requests.Session()))[0]
        self.assertEqual(other.get(re.sub(r"code=\w+", stolen, way_back(other))).status_code, 403)
        own.person, own.more = {"sub": "2", "preferred_username": "em", "email": "boss@example.com"}, {"email": "em@example.com"}
        own.more["email_verified"] = True
        self.assertIn("no rule", other.get(way_back(other)).text)
        own.person["nonce"] = "another"
        self.assertIn("another sign-in", other.get(way_back(other)).text)

        self.site.put("/shared/a", "text")
        own.is_away, token = True, re.search(r'name="token" content="(.*?)"', page.text)[1]
        link = browser.post(f"{self.site.url}share?path=/shared/a", {"token": token, "for": "7d"}).text
        self.assertRegex(re.search(r"key=(\w+)", link)[1], r"^\w{21}K0{10}", "a link must outlive the sign-in")


class Cluster(unittest.TestCase):
    def test_each_gateway_and_console_knows_the_session_and_the_audit_log_names_the_person(self):
        cluster, own, host = servers.cluster(), Provider(), sites.own_host()
        file = settings(own, f"https://{host}:13000/")
        first, second = sites.Gateway(cluster, "--sign-on", file), sites.Gateway(cluster)
        cluster.minfs("mkdir", "/shared")
        second.client("s3", assume(first.client("sts"), own.token(**ANNA))).put_object(Bucket="shared", Key="a")
        for operation in ("AssumeRoleWithWebIdentity", "/shared/a"):
            servers.until(operation, lambda it=operation: any(line["user"] == "corp.anna" and it in line.values() for line in cluster.audit_log()))
        own.person, browser = ANNA, requests.Session()
        browser.verify, browser.trust_env = False, False
        with self.assertWarns(Warning):
            self.assertIn('"who">corp.anna<', browser.get(cluster.start_console("--sign-on", file, listen=f"{host}:13000") + "sign-on?provider=corp").text)
        # The file of the gateway that has started last counts everywhere.
        key = assume(first.client("sts"), own.token(**ANNA))
        sites.Gateway(cluster, "--sign-on", settings(own, f"https://{host}:13000/", rules=RULES[1:]))
        self.assertEqual({code_of(it.client("s3", key).get_object, Bucket="shared", Key="a") for it in (first, second)}, {"AccessDenied"})
        self.assertEqual(code_of(assume, sts=first.client("sts"), token=own.token(**ANNA)), "AccessDenied")
        servers.until("the other file is reported", lambda: b"not in force" in cluster.attempt("cluster").stdout)

    def test_a_wrong_file_or_an_open_cluster_ends_the_start(self):
        def error(**wrong):
            entry = {"issuer": "https://id.example", "audiences": ["minfs"], "rules": RULES} | wrong
            command = [servers.PROGRAMS / "minfs", "s3", "--sign-on", saved({"providers": {"corp": entry}})]
            return subprocess.run(command, capture_output=True, text=True, timeout=60).stderr

        self.assertIn("secured cluster", error())
        self.assertIn("https://", error(issuer="http://id.example"))
        self.assertIn("more than 1 MiB", error(rules=[{"claims": {"groups": f"{n:0200}"}, "user": "staff"} for n in range(5500)]))
        self.assertIn("no claims", error(rules=[{"claims": {}, "user": "admin"}]))
        self.assertIn("either a user or grants", error(rules=[{"claims": {"a": "b"}}]))
