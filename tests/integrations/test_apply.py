"""`minfs apply`, and the same at the start of a server."""

import concurrent.futures
import json
import os
import subprocess
import unittest

import sites
from sites import client, code_of, saved, servers

SECRET = "0123456789abcdefghijklmnopqrstuvwxyz"
FILE = """\
# A team.
users:
  anna: &editor
    grants: {/photos/: write}
    keys:
      ANNA1: {secret_file: anna.secret}
  bob:
    <<: *editor
    keys:
  0123:
  zoe: {uid: 1000}
buckets:
  photos:
    quota: 1.5G
    versioning: Enabled
    lifecycle:
      Rules:
        - {Status: Enabled, Filter: {Prefix: tmp/}, Expiration: {Days: 7}, NoncurrentVersionExpiration: {NoncurrentDays: 3}}
    policy_file: policy.json
  records: {object_lock: yes}
directories:
  /home/anna: {quota: 1000000, quota_files: 50}
"""
STATEMENT = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"}
POLICY = {"Version": "2012-10-17", "Statement": [STATEMENT]}


def file(text=FILE, secret=SECRET):
    return saved(text, **{"anna.secret": secret + "\r\n", "policy.json": "\ufeff" + json.dumps(POLICY, indent="\t")})


def changes(site, *arguments):
    return [f"{it['subject']}: {it['change']}" for it in site.json("apply", *arguments)["changes"]]


class Apply(unittest.TestCase):
    def setUp(self):
        servers.end_with(self)

    def test_a_lifecycle_date_is_the_same_instant_in_every_form(self):
        site = sites.Server()
        dates = ["2028-03-04", "2028-03-04 00:00:00Z", "2028-03-04T00:00:00+0000", "2028-03-03T19:00:00-05:00"]
        rules = ", ".join(f"{{Status: Enabled, Filter: {{Prefix: tmp/}}, Expiration: {{Date: {date}}}}}" for date in dates)
        setup = file(f"buckets: {{dated: {{lifecycle: [{rules}]}}}}")
        changes(site, setup)
        self.assertEqual(changes(site, setup), [])
        shown = site.s3.get_bucket_lifecycle_configuration(Bucket="dated")["Rules"]
        self.assertEqual([rule["Expiration"]["Date"].isoformat() for rule in shown], ["2028-03-04T00:00:00+00:00"] * len(dates))

    def test_the_cluster_matches_the_file_and_loses_only_what_is_pruned(self):
        site = sites.Server()
        plan = changes(site, "--dry-run", file())
        self.assertEqual((site.minfs("ls", "/"), len(site.json("user", "list")["users"])), (b"", 1))
        self.assertEqual(changes(site, file()), plan)
        for text in (FILE, FILE.replace("\n", "\r\n").encode("utf-16"), "\ufeff---\n" + FILE):
            self.assertEqual(changes(site, "--prune", file(text)), [])
        anna = client("s3", site.endpoint, ("ANNA1", SECRET))
        self.assertIn("VersionId", anna.put_object(Bucket="photos", Key="a", Body=b"a"))
        self.assertEqual(code_of(anna.put_object, Bucket="records", Key="a"), "AccessDenied")
        self.assertEqual(client("s3", site.endpoint).get_object(Bucket="photos", Key="a")["Body"].read(), b"a")
        self.assertEqual(site.s3.get_bucket_lifecycle_configuration(Bucket="photos")["Rules"][0]["Expiration"], {"Days": 7})
        self.assertIsNone(code_of(site.s3.get_object_lock_configuration, Bucket="records"))
        self.assertEqual(site.json("quota", "/home/anna")["quota"], {"bytes": 1000000, "files": 50})
        self.assertEqual({user["uid"]: user["name"] for user in site.json("user", "list")["users"] if user["uid"]},
                         {1000: "zoe", 1001: "0123", 1002: "anna", 1003: "bob"})

        self.assertEqual(changes(site, file(secret=SECRET[::-1])), ["user anna: change the secret of the key ANNA1"])
        servers.until("the old secret ends", lambda: code_of(anna.list_buckets) == "SignatureDoesNotMatch")

        less = saved("users: {anna: , admin: }\nbuckets: {photos: }")
        self.assertEqual(changes(site, less), [])
        self.assertEqual(len(changes(site, "--prune", less)), 8)
        users = {user["name"]: len(user["grants"] + user["keys"]) for user in site.json("user", "list")["users"]}
        self.assertEqual(users, {"admin": 1, "anna": 0})
        self.assertEqual(code_of(site.s3.get_bucket_policy, Bucket="photos"), "NoSuchBucketPolicy")
        self.assertEqual((site.minfs("cat", "/photos/a"), site.minfs("ls", "/").split()), (b"a", [b"home", b"photos", b"records"]))

    def test_what_closes_comes_before_what_opens(self):
        site = sites.Server()
        keys = "&key {secret_file: anna.secret}, SAME: *key"
        old = "users: {anna: {grants: {/a: write}, keys: {OLD: " + keys + "}}, bob: {grants: {/a: read}}, carl: {}}"
        new = "users: {anna: {grants: {/b: write}, keys: {NEW: " + keys + "}}, bob: {}}\nbuckets: {photos: {}}"
        changes(site, file(old))
        self.assertEqual(
            changes(site, "--prune", file(new, SECRET[::-1])),
            [
                "user anna: delete the key OLD",
                "user bob: revoke /a",
                "user carl: delete",
                "user anna: change the secret of the key SAME",
                "bucket photos: create",
                "user anna: grant write /b",
                "user anna: revoke /a",
                "user anna: add the key NEW",
            ],
        )

    def test_a_file_can_remove_grants_and_keys_without_pruning_the_rest(self):
        site = sites.Server()
        key = site.add_user("anna", "write /photos/a", "read /photos/b", "read /", "backup /")
        kept = site.add_key("anna")
        site.add_user("other", "read /")
        setup = saved({"users": {"anna": {"prune_grants": True, "backup": True, "grants": {"/photos/b": "read"}}}, "deleted_keys": [key[0]]})
        changes(site, setup)
        users = {user["name"]: user for user in site.json("user", "list")["users"]}
        self.assertEqual([f"{it['right']} {it['path']}" for it in users["anna"]["grants"]], ["read /photos/b", "backup /"])
        self.assertEqual([it["id"] for it in users["anna"]["keys"]], [kept[0]])
        self.assertIn("other", users)
        self.assertEqual(changes(site, setup), [])

    def test_a_user_is_shown_with_what_policies_and_acls_say(self):
        site = sites.Server()
        site.add_user("anna")
        site.add_user("bert")
        statements = [
            STATEMENT | {"Principal": {"AWS": "anna"}},
            STATEMENT | {"Principal": {"AWS": "bert"}, "Action": "s3:PutObject"},
            STATEMENT | {"Effect": "Deny", "Resource": "arn:aws:s3:::photos/secret"},
        ]
        changes(site, saved({"buckets": {"photos": {"policy": {"Statement": statements}}, "notes": {}}}))
        site.s3.put_bucket_acl(Bucket="notes", GrantWrite="id=anna")
        site.s3.put_object(Bucket="notes", Key="a", GrantReadACP="id=anna")
        site.s3.put_object(Bucket="notes", Key="b", GrantRead="id=bert")
        self.assertEqual(site.minfs("user", "show", "anna").decode().splitlines()[1:], [
            "S3 allows ListMultipartUploadParts, AbortMultipartUpload, DeleteObject, PutObject on notes, notes/* (the ACL of notes)",
            "S3 allows GetObjectAcl, GetObjectVersionAcl on notes/a (the ACL of the object)",
            "S3 allows GetObject on photos/* (statement 1 of the policy of photos)",
            "S3 denies GetObject on photos/secret (statement 3 of the policy of photos)",
        ])

    def test_the_right_backup_is_given_and_pruned_apart_from_a_grant_at_the_root(self):
        site = sites.Server()
        for rights in (["backup"], [], ["read", "backup"], ["read"], ["backup"], ["read", "backup"], ["backup"], ["read"]):
            setup = saved({"users": {"far": {"backup": "backup" in rights, "grants": {"/": "read"} if "read" in rights else {}}}})
            changes(site, "--prune", setup)
            self.assertEqual([grant["right"] for grant in site.json("user", "keys", "far")["grants"]], rights)
            self.assertEqual(changes(site, "--prune", setup), [])

    def test_a_wrong_file_changes_nothing_and_is_named(self):
        site = sites.Server()
        site.put("/taken", "a file")
        site.minfs("user", "add", "carl", "--uid", "7")
        before = site.json("user", "list"), site.minfs("ls", "-R", "/")
        for old, new, why in [
            ("quota: 1.5G", "qouta: 1.5G", "line 14"),
            ("quota: 1.5G", "quota: much", "must be a number of bytes"),
            ("write", "rw", "read, write or administer"),
            ("/photos/:", "photos:", "no absolute path"),
            ("anna.secret", "missing", "No such file"),
            ("secret_file: anna.secret", "secret_env: UNSET_SECRET", "UNSET_SECRET: is not set"),
            ("secret_file: anna.secret", f"secret: {SECRET}", "secret_file"),
            ("    keys:\n  0123", "  0123", "has the key ANNA1, too"),
            ("0123:", "carl: {uid: 8}", "cannot change"),
            ("0123:", "bob:", "duplicate"),
            ("0123:", "an na:", "the name of a user"),
            ("Days: 7", "Days: 0", "more than 0"),
            ("Prefix: tmp/", "Prefix: ", "Prefix has no value"),
            ("Days: 7", "Dais: 7", "dais"),
            ("Days: 7", "Days: soon", 'Days is a whole number, and not "soon" (line 18)'),
            ("uid: 1000", "uid: many", "users.zoe.uid: "),
            ("quota_files: 50}", "quota_files: 1}\n  /home/anna/a/b:", "the quota of /home/anna has no room"),
            ("  photos:", "  fotos:", "policy"),
            ("records:", "taken:", "a file or a link has its name"),
            ("object_lock: yes", "object_lock: yes, versioning: no", "stay on"),
            ("/home/anna", "/taken/anna", "not a directory"),
            (FILE, "# nothing\n", "is empty"),
            (FILE, FILE + "---\n" + FILE, "document"),
        ]:
            done = site.attempt("apply", "--prune", file(FILE.replace(old, new)))
            self.assertEqual((done.returncode, done.stdout), (2, b""), new)
            self.assertIn(why, done.stderr.decode())
            self.assertNotIn(SECRET, done.stderr.decode())
        self.assertEqual((site.json("user", "list"), site.minfs("ls", "-R", "/")), before)

    def test_a_server_applies_it_at_its_start(self):
        site = sites.Server("--apply", file())
        client("s3", site.endpoint, ("ANNA1", SECRET)).put_object(Bucket="photos", Key="a")
        site.kill()
        site.start()
        self.assertEqual(changes(site, file()), [])
        data = servers.local_tree({}) / "new"
        done = subprocess.run([servers.PROGRAMS / "minfs", "server", data, "--apply", file("user:")], capture_output=True, timeout=60)
        self.assertEqual((done.returncode, data.exists()), (1, False))

    def test_a_key_with_the_id_of_the_servers_own_is_a_problem(self):
        site = sites.Server("--apply", file(FILE.replace("ANNA1", servers.KEY[0])))
        servers.until("it is shown", lambda: b"of anna does not work" in site.attempt("cluster").stdout)

    def test_values_stay_as_they_were_typed(self):
        site = sites.Server()
        condition = "{StringEquals: {s3:ExistingObjectTag/a: [yes, NO, 007, 1.10, 7]}, Bool: {aws:SecureTransport: no}}"
        statement = f"{{Effect: Deny, Principal: '*', Action: 's3:GetObject', Resource: 'arn:aws:s3:::b/*', Condition: {condition}}}"
        rule = "{ID: 1, Status: Enabled, Filter: {Prefix: 2024}, Expiration: {Days: '7'}}"
        text = f"buckets:\n  b:\n    policy: {{Version: 2012-10-17, Statement: [{statement}]}}\n    lifecycle: {{Rules: [{rule}]}}"
        changes(site, file(text))
        stored = json.loads(site.s3.get_bucket_policy(Bucket="b")["Policy"])["Statement"][0]["Condition"]
        self.assertEqual(stored["StringEquals"]["s3:ExistingObjectTag/a"], ["yes", "NO", "007", "1.10", 7])
        self.assertEqual(stored["Bool"], {"aws:SecureTransport": False})
        rule = site.s3.get_bucket_lifecycle_configuration(Bucket="b")["Rules"][0]
        self.assertEqual((rule["ID"], rule["Filter"], rule["Expiration"]), ("1", {"Prefix": "2024"}, {"Days": 7}))
        self.assertEqual(changes(site, file(text)), [])

    def test_numbers_have_the_forms_of_yaml_and_null_is_an_operator(self):
        site = sites.Server()
        condition = "{NumericGreaterThan: {s3:max-keys: 1_000}, Null: {s3:prefix: true}}"
        statement = f"{{Effect: Deny, Principal: '*', Action: 's3:ListBucket', Resource: 'arn:aws:s3:::null', Condition: {condition}}}"
        rules = "Rules:\n      - Status: Enabled\n        Filter: {}\n        Expiration:\n          Days: 0x10"
        text = f"buckets:\n  'null':\n    policy: {{Version: 2012-10-17, Statement: [{statement}]}}\n    lifecycle:\n      {rules}"
        changes(site, file(text))
        stored = json.loads(site.s3.get_bucket_policy(Bucket="null")["Policy"])["Statement"][0]["Condition"]
        self.assertEqual(stored, {"NumericGreaterThan": {"s3:max-keys": 1000}, "Null": {"s3:prefix": True}})
        self.assertEqual(site.s3.get_bucket_lifecycle_configuration(Bucket="null")["Rules"][0]["Expiration"], {"Days": 16})
        for wrong in ["Days: 7d", "Dayz: 7"]:
            done = site.attempt("apply", file(text.replace("Days: 0x10", wrong)))
            self.assertRegex(done.stderr.decode(), f"(?i){wrong[:4]}.*line 9")

    def test_an_open_cluster_refuses_a_file_with_keys_before_its_first_change(self):
        host, site = sites.own_host(), servers.Servers()
        peer = {"id": "m", "raft_addr": f"{host}:10090", "grpc_addr": f"{host}:9090"}
        config = saved({"etcd": {"endpoints": []}, "raft": {"peers": [peer]}})
        process = servers.start("metaserver", "--config", config, "--node-id", "m", "--data-dir", servers.local_tree({}), "--bootstrap")
        self.addCleanup(process.kill)
        site.options = ("--server", peer["grpc_addr"])
        servers.until("it takes users", lambda: site.attempt("user", "add", "first").returncode == 0)
        self.assertIn(b"need a secured cluster", site.attempt("apply", file()).stderr)
        self.assertEqual((b"anna" in site.minfs("user", "list"), site.minfs("ls", "/")), (False, b""))

    def test_a_renamed_user_keeps_its_key(self):
        site, text = sites.Server(), "users: {NAME: {keys: {KEY1: {secret_file: anna.secret}}}}"
        changes(site, file(text.replace("NAME", "old")))
        renamed = file(text.replace("NAME", "new"))
        self.assertIn(b"--prune takes it", site.attempt("apply", renamed).stderr)
        self.assertEqual(changes(site, "--prune", renamed), ["user new: add", "user old: delete", "user new: add the key KEY1"])

    def test_a_server_serves_what_it_has_and_applies_the_rest_later(self):
        path = file("users: {anna: {grants: {/a: write}}}")
        site = sites.Server("--apply", path, "--prune")
        site.put("/taken", "a file")
        site.kill()
        path.write_text("users: {anna: {grants: {/other: read}, keys: {KEY1: {secret_file: later}}}}\nbuckets: {taken: , other: }")
        site.start()

        def problems():
            return [notice for notice in site.json("cluster")["notices"] if notice.startswith("PROBLEM")]

        self.assertEqual([len(problems()), site.minfs("ls", "/").split()], [2, [b"other", b"taken"]])
        anna = next(user for user in site.json("user", "list")["users"] if user["name"] == "anna")
        self.assertEqual([grant["path"] for grant in anna["grants"]], ["/other"])
        site.minfs("user", "add", "by-hand")
        site.minfs("rm", "/taken")
        (path.parent / "later").write_text(SECRET)
        servers.until("the rest is applied", lambda: not problems())
        self.assertIsNone(code_of(client("s3", site.endpoint, ("KEY1", SECRET)).list_buckets))
        self.assertIn(b"by-hand", site.minfs("user", "list"))
        site.kill()
        path.write_text("buckets: {other: {lifecycle_file: missing.json}, new: {policy_file: absent.json}}")
        path.write_text(path.read_text() + "\nusers: {anna: {keys: {KEY1: {secret_file: pipe}}}}")
        os.mkfifo(path.parent / "pipe")
        site.start()
        self.assertRegex("".join(problems()), "absent.json.*missing.json.*pipe")
        site.kill()
        for text in ["buckets: {other: {policy: {Statement: wrong}}}", "users: {anna: {s3_actions: {/other: []}}}"]:
            path.write_text(text)
            done = subprocess.run([servers.PROGRAMS / "minfs", "server", site.data, "--s3", "0", "--apply", path], capture_output=True, timeout=60)
            self.assertIn(b"would keep its old policy", done.stderr)

    def test_gateways_of_a_secured_cluster_apply_it_at_the_same_time(self):
        cluster, path = servers.Cluster(), file()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            gateways = list(pool.map(lambda _: sites.Gateway(cluster, "--apply", path), range(3)))
        self.assertEqual(changes(cluster, path), [])
        for gateway in gateways:
            gateway.client("s3", ("ANNA1", SECRET)).put_object(Bucket="photos", Key="a")
            gateway.kill()
        cluster.minfs("security", "issue", "--dir", cluster.dir / "security", "user", "anna")
        as_anna = [servers.PROGRAMS / "minfs", "--server", cluster.addresses, "--security-dir", cluster.dir / "security/anna"]
        self.assertEqual(subprocess.run([*as_anna, "apply", "--dry-run", path], capture_output=True).returncode, 11)

    def test_a_gateway_stores_the_keys_again_after_a_new_secrets_key(self):
        cluster, path = servers.Cluster(), file()
        sites.Gateway(cluster, "--apply", path).kill()
        for name in ["m1", "m2", "m3"]:
            cluster.kill(name)
        secret = os.urandom(32)
        for place in (cluster.dir / "security").rglob("secrets.key"):
            place.write_bytes(secret)
        cluster.wait_until_whole()
        gateway = sites.Gateway(cluster, "--apply", path)
        gateway.client("s3", ("ANNA1", SECRET)).put_object(Bucket="photos", Key="a")
