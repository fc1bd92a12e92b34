"""An S3 server for `differential.py`: moto, corrected where it differs from the documentation of AWS.

Each function corrects one difference.
"""

import functools
import logging
from urllib.parse import unquote

from moto.s3 import exceptions, models
from moto.s3.models import FakeBucket, FakeDeleteMarker, S3Backend
from moto.s3.responses import S3Response
from moto.server import ThreadedMotoServer
from werkzeug.datastructures import Headers


def start():
    """Starts the server in this process, and returns its endpoint."""
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    models.S3_UPLOAD_PART_MIN_SIZE = 0  # as the gateway
    # moto treats a suspended bucket as one without versions.
    FakeBucket.is_versioned = property(lambda bucket: bucket.versioning_status is not None)
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    return "http://{}:{}".format(*server.get_host_and_port())


def corrects(owner, name):
    """Puts the function in the place of a method. It gets that method as its first argument."""

    def install(function):
        original = getattr(owner, name)
        setattr(owner, name, functools.wraps(original)(lambda *args, **more: function(original, *args, **more)))
        return function

    return install


def becomes_null(bucket, key):
    """While versioning is suspended, a new version or marker has the id `null`, and replaces the one that had it."""
    *older, new = bucket.keys.getlist(key)
    if bucket.versioning_status == "Suspended":
        new._version_id = "null"
        bucket.keys.setlist(key, [one for one in older if one.version_id != "null"] + [new])
    return new


def is_marker(bucket, key, version):
    found = [one for one in bucket.keys.getlist(key, []) if one.version_id == version]
    return any(isinstance(one, FakeDeleteMarker) for one in found)


@corrects(S3Backend, "put_object")
def a_suspended_put_keeps_other_versions(original, backend, bucket_name, key_name, *args, **more):
    original(backend, bucket_name, key_name, *args, **more)
    return becomes_null(backend.get_bucket(bucket_name), key_name)


@corrects(S3Backend, "delete_object")
def a_delete_makes_or_names_its_marker(original, backend, bucket_name, key_name, version_id=None, bypass=False):
    bucket = backend.get_bucket(bucket_name)
    if bucket.is_versioned and version_id is None:
        # Also for a key that does not exist.
        bucket.keys[key_name] = FakeDeleteMarker(type("Key", (), {"name": key_name}))
        return True, {"version-id": becomes_null(bucket, key_name).version_id, "delete-marker": "true"}
    headers = {"version-id": version_id} if version_id else {}
    if is_marker(bucket, key_name, version_id):
        headers["delete-marker"] = "true"
    return original(backend, bucket_name, key_name, version_id, bypass)[0], headers


@corrects(S3Backend, "copy_object")
def a_copy_has_only_the_tags_of_its_source(original, backend, source, bucket_name, key_name, **more):
    # moto stores tags by version id, so a new version `null` would keep those of the old one.
    tags = dict(backend.tagger.get_tag_dict_for_resource(source.arn))
    original(backend, source, bucket_name, key_name, **more)
    backend.put_object_tagging(backend.get_object(bucket_name, key_name), tags)


@corrects(S3Response, "_acl_from_headers")
def an_object_without_an_acl_is_private(original, response, headers):
    # moto gives it the ACL of its bucket, or after a multipart upload lets everybody read it. The test sends no ACL in a body.
    return original(response, headers) or models.get_canned_acl("private")


@corrects(S3Backend, "list_objects")
def deleted_keys_make_no_common_prefix(original, backend, bucket, *args, **more):
    keys, prefixes, *rest = original(backend, bucket, *args, **more)
    present = [name for name, key in bucket.keys.items() if not isinstance(key, FakeDeleteMarker)]
    return keys, [prefix for prefix in prefixes if any(name.startswith(prefix) for name in present)], *rest


class Refused(exceptions.S3ClientError):
    def __init__(self, status, code):
        self.code = status
        super().__init__(code, code)


def named_version(response):
    """The version that the request names. A delete marker cannot be named."""
    key, version = response.parse_key_name(), response.querystring.get("versionId", [None])[0]
    if is_marker(response.backend.get_bucket(response.bucket_name), key, version):
        raise Refused(405, "MethodNotAllowed")
    if found := response.backend.get_object(response.bucket_name, key, version):
        return found
    raise exceptions.MissingVersion() if version else exceptions.MissingKey(key=key)


@corrects(S3Response, "_get_key")
def a_marker_cannot_be_read(original, response, *args, **more):
    named_version(response)
    return original(response, *args, **more)


@corrects(S3Response, "head_object")
def a_bucket_without_versioning_has_the_version_null(original, response, bucket_name, query, *args, **more):
    if not response.backend.get_bucket(bucket_name).is_versioned and query.get("versionId") == ["null"]:
        query = {name: value for name, value in query.items() if name != "versionId"}
    return original(response, bucket_name, query, *args, **more)


@corrects(S3Response, "put_object_tagging")
@corrects(S3Response, "delete_object_tagging")
def tags_are_of_a_version(original, response):
    version = named_version(response).version_id
    status, headers, body = original(response)
    return status, headers | {"x-amz-version-id": version}, body


@corrects(S3Response, "copy_object")
def a_copy_has_a_condition_and_no_marker_as_its_source(original, response):
    path, _, version = response.headers["x-amz-copy-source"].partition("?versionId=")
    bucket, key = unquote(path).split("/", 1)
    if is_marker(response.backend.get_bucket(bucket), key, version):
        raise Refused(400, "InvalidRequest")
    source = response.backend.get_object(bucket, key, version or None)
    target = response.backend.get_object(response.bucket_name, response.parse_key_name())
    if source and target and response.headers.get("If-None-Match") == "*":
        raise exceptions.PreconditionFailed("If-None-Match")
    return original(response)


@corrects(S3Response, "put_object")
def a_put_compares_the_etag_of_if_none_match(original, response):
    present = response.backend.get_object(response.bucket_name, response.parse_key_name())
    if present and response.headers.get("If-None-Match") == present.etag:
        raise exceptions.PreconditionFailed("If-None-Match")
    return original(response)


@corrects(S3Response, "put_object_acl")
def an_acl_is_of_a_version(_original, response):
    named_version(response).set_acl(response._acl_from_headers(response.headers))
    return 200, {}, ""


@corrects(S3Response, "get_object_acl")
def an_acl_names_no_version(original, response):
    status, _, body = original(response)
    return status, {}, body


@corrects(S3Response, "put_object_legal_hold")
def a_legal_hold_is_of_a_version(original, response):
    named_version(response)
    return original(response)


@corrects(S3Response, "put_object_retention")
def a_retention_only_grows_unless_governance_is_bypassed(original, response):
    version, (mode, until) = named_version(response), response._mode_until_from_body()
    grows = version.lock_mode is None or (mode == version.lock_mode and until[:19] >= version.lock_until[:19])
    if not grows and (version.lock_mode, bypasses(response)) != ("GOVERNANCE", True):
        raise Refused(403, "AccessDenied")
    return original(response)


def bypasses(response):
    return response.headers.get("X-Amz-Bypass-Governance-Retention") == "true"


@corrects(S3Response, "delete_object")
def false_bypasses_nothing(original, response):
    name = "x-amz-bypass-governance-retention"
    response.headers = Headers([(key, value) for key, value in response.headers.items() if key.lower() != name or bypasses(response)])
    return original(response)
