"""`minfs import` from a real MinIO, with the commands of the guide, and from SeaweedFS. Run it in a network namespace."""

import json
import re
import subprocess
import unittest

import peers

# isort: split
import imports
from imports import address, listed, send
from sites import Server, client, code_of, saved, servers


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": [
        {"Effect": effect, "Action": [f"s3:{action}"], "Resource": [f"arn:aws:s3:::{name}" for name in resources]}
        for effect, action, *resources in map(str.split, statements)
    ]})


class FromMinio(imports.ImportCases, unittest.TestCase):
    seeds = 12

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.old, cls.url = peers.minio()

    def test_no_grant_includes_an_object_with_its_name_or_a_refused_bucket(self):
        bucket = self.bucket()
        self.old.put_object(Bucket=bucket, Key="anna", Body=b"private")
        home = servers.local_tree({"homes": policy(f"Allow ListBucket {bucket}", f"Allow GetObject {bucket}/anna/* {bucket}/bob/*")})
        peers.alias("old", self.url)
        done = peers.shell("""set -e; mc admin policy create old homes homes; mc admin user add old anna password
            mc admin policy attach old homes --user anna; mc admin cluster iam export old""", home)
        self.assertEqual(done.returncode, 0, done)
        arguments = imports.command(self.site, self.url, bucket, "--iam", "old-iam-info.zip")
        self.assertIn(f"would include the object {bucket}/anna", subprocess.run(**arguments, cwd=home).stdout)
        self.assertEqual(re.findall(r'"/(.*)": read', (home / "minfs-users.yaml").read_text()), [f"{bucket}/bob"])
        self.old.delete_object(Bucket=bucket, Key="anna")
        self.old.delete_bucket(Bucket=bucket)
        self.old.create_bucket(Bucket=bucket)
        self.assertIn(f"would open the bucket {bucket}", subprocess.run(**arguments, cwd=home).stdout)
        self.assertNotIn(": read", (home / "minfs-users.yaml").read_text())

    def test_a_limit_on_origins_is_not_lifted(self):
        self.old, self.url = peers.minio(MINIO_API_CORS_ALLOW_ORIGIN="https://*")
        bucket = self.bucket()
        self.assertIn("cors_allow_origin", self.imported(bucket, failures=1)["failed"][0]["reason"])
        self.assertNotIn("Access-Control-Allow-Origin", send("GET", f"{self.site.endpoint}/{bucket}", {"Origin": "http://other.example"})[1])
        self.new.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": ["https://app.example"]}]})
        self.imported(bucket)

    def test_the_old_version_ids_work(self):
        for has_lock in (False, True):
            bucket = self.bucket(versioning=True, ObjectLockEnabledForBucket=has_lock)
            ids = [self.old.put_object(Bucket=bucket, Key="k", Body=body)["VersionId"] for body in (b"1", b"2")]
            marker = self.old.delete_object(Bucket=bucket, Key="k")["VersionId"]
            self.imported(bucket)
            self.assertEqual([self.new.get_object(Bucket=bucket, Key="k", VersionId=one)["Body"].read() for one in ids], [b"1", b"2"])
            self.assertEqual(listed(self.new, bucket)[0]["VersionId"] == ids[1], not has_lock)
            self.new.delete_object(Bucket=bucket, Key="k", VersionId=marker)
            self.assertEqual(self.read(bucket, "k"), b"2")

    def test_a_key_that_no_listing_shows_can_be_named_and_is_not_deleted(self):
        bucket = self.bucket()
        for key in ("cat.jpg", "cat.jpg/small"):
            self.old.put_object(Bucket=bucket, Key=key, Body=b"picture")
        self.assertIn("--keys", self.imported(bucket)["notes"][0])
        self.imported(bucket, "--keys", saved(f"{bucket}/cat.jpg/small\r\n"))
        self.assertEqual(self.imported(bucket, "--delete")["unchanged"], 2)
        self.assertEqual(self.read(bucket, "cat.jpg/small"), b"picture")


class Journey(unittest.TestCase):
    def test_a_site_moves_with_the_commands_of_the_guide(self):
        (old, url), site = peers.minio(), Server()
        peers.alias("old", url)
        peers.alias("new", site.endpoint)
        usual = [f"Allow {action} other other/*" for action in ("GetObject", "PutObject", "DeleteObject", "ListBucket")]
        most = policy("Allow * *", "Deny GetObject photos/u*")
        home = servers.local_tree({"shop": policy("Allow * photos photos/*", *usual), "most": most})
        done = peers.shell("""set -e
            mc mb --with-versioning old/photos; mc mb old/other; mc anonymous set download old/photos/public
            mc ilm rule add --noncurrent-expire-newer 3 old/photos; mc ilm rule add --expire-days 9 --expire-all-object-versions old/other
            for name in shop most; do mc admin policy create old $name $name; done
            for pair in shop-user:shop admin:most reader:readonly gone:readwrite; do
                mc admin user add old ${pair%:*} password; mc admin policy attach old ${pair#*:} --user ${pair%:*}
            done
            mc admin user disable old gone
            mc admin user svcacct add old shop-user --access-key service --secret-key password --policy most""", home)
        self.assertEqual(done.returncode, 0, done)
        old.put_object(Bucket="other", Key="a", Body=b"x")
        for key in ("/uploads/a.jpg", "public/a.jpg"):
            old.put_object(Bucket="photos", Key=key, Body=b"x", Tagging="k=v")

        guide = "".join(re.findall(r"```sh\n(.*?)```", (servers.ROOT / "docs/guides/from-minio.md").read_text(), re.S))
        variables = {"MINFS_SERVER": site.options[1], "MINIO_ROOT_USER": servers.KEY[0], "MINIO_ROOT_PASSWORD": servers.KEY[1]}
        done = peers.shell(guide.replace("http://minio:9000", url), home, **variables)
        self.assertEqual(done.returncode, 0, done)
        reported = set(re.findall(r"NOT IMPORTED: (.*?):", done.stdout))
        self.assertEqual(reported, {"user admin", "user reader", "user gone", "service account service"}, done)

        def application(endpoint):
            s3 = client("s3", endpoint, ("shop-user", "password"))
            s3.put_object(Bucket="photos", Key="invoice", Body=b"x", ACL="public-read")
            link = s3.generate_presigned_url("put_object", {"Bucket": "photos", "Key": "/uploads/b.jpg"})
            page = {"Origin": "http://localhost:3000"}
            answers = [send("OPTIONS", link, page | {"Access-Control-Request-Method": "PUT"}), send("PUT", link, page, b"y")]
            answers += [send("GET", f"{endpoint}/photos/{key}") for key in ("invoice", "public/a.jpg", "?prefix=public", "")]
            link = f"{endpoint}/photos/public/a.jpg?response-content-disposition=attachment&versionId="
            answers.append(send("GET", link + old.head_object(Bucket="photos", Key="public/a.jpg")["VersionId"]))
            got = s3.get_object(Bucket="photos", Key="/uploads/a.jpg")
            return ([(status // 100, headers["Access-Control-Allow-Origin"]) for status, headers, _ in answers],
                    [got[name] for name in ("ETag", "LastModified", "VersionId")], [one["Key"] for one in listed(s3, "photos")],
                    s3.list_objects_v2(Bucket="photos", Prefix="/uploads/")["KeyCount"])

        self.assertEqual(application(site.endpoint), application(url))

        def allowed(endpoint, user):
            calls = [(call, bucket, {"Key": key}) for call in ("get_object", "put_object", "delete_object_tagging")
                     for bucket, key in [("other", "a"), ("photos", "uploads/a.jpg")]]
            calls += [(call, "other", {}) for call in ("list_objects", "list_object_versions", "delete_bucket_lifecycle")]
            # Each call has its own client, because MinIO sometimes resets a connection that is used again.
            return {(call, bucket) for call, bucket, more in calls
                    if code_of(getattr(client("s3", endpoint, (user, "password")), call), Bucket=bucket, **more) is None}

        for user in ("shop-user", "admin", "reader", "gone", "service"):
            self.assertLessEqual(allowed(site.endpoint, user), allowed(url, user), user)
        for user in ("shop-user", "reader"):
            self.assertEqual(allowed(site.endpoint, user), allowed(url, user), user)
        promote = "mc admin policy attach old readwrite --user shop-user\n"
        done = peers.shell(promote + guide.replace("http://minio:9000", url), home, **variables)
        self.assertIn("lifts the s3_actions of shop-user", done.stderr)
        servers.until("the limit has ended", lambda: ("delete_object_tagging", "other") in allowed(site.endpoint, "shop-user"))
        demote = "mc admin policy detach old readwrite shop --user shop-user; mc admin user svcacct rm old service\n"
        demote += "mc admin user disable old reader\n"
        done = peers.shell(demote + guide.replace("http://minio:9000", url), home, **variables)
        self.assertIn("deletes the key service", done.stderr)
        self.assertNotIn(b"/photos", site.minfs("user", "show", "reader"))
        servers.until("both have lost all rights", lambda: not allowed(site.endpoint, "shop-user") | allowed(site.endpoint, "service"))
        done = peers.shell("mc ready new && mc mb new/more && mc anonymous set download new/more && mc find new/photos --tags k=v")
        self.assertIn("public/a.jpg", done.stdout, done)
        self.assertIn("minfs user", peers.shell("mc admin user list new").stderr)


class FromSeaweedfs(unittest.TestCase):
    def test_objects_and_versions_come_across(self):
        (old, url), site = peers.seaweedfs(), Server()
        for bucket in ("plain", "versions"):
            old.create_bucket(Bucket=bucket)
        old.put_object(Bucket="versions", Key="a.txt", Body=b"before versioning")
        old.put_bucket_versioning(Bucket="versions", VersioningConfiguration={"Status": "Enabled"})
        for bucket in ("plain", "versions"):
            for number, key in enumerate([key for key in imports.KEYS if key != "d/"] * 2):
                old.put_object(Bucket=bucket, Key=key, Body=str(number), ContentType="text/plain", Metadata={"a": "b"}, Tagging="k=v")
            old.delete_object(Bucket=bucket, Key="d/g")
            imports.put_in_parts(old, [9 << 20, 7], Bucket=bucket, Key="large")
        for copied in (24, 0):
            done = subprocess.run(**imports.command(site, url, "--verify", "--delete"), timeout=300)
            self.assertEqual((done.returncode, json.loads(done.stdout)["copied"]), (0, copied), done)

        def content(s3, bucket):
            return [(one["Key"], one.get("ETag"), one["LastModified"], one.get("IsLatest"),
                     "Size" in one and hash(s3.get_object(**address(bucket, one))["Body"].read())) for one in listed(s3, bucket)]

        for bucket in ("plain", "versions"):
            self.assertEqual(content(old, bucket), content(site.s3, bucket))


if __name__ == "__main__":
    unittest.main(warnings="ignore")
