"""A mock source for `minfs import`. It answers as AWS documents it, and its subclasses differ as other vendors do."""

import dataclasses
import hashlib
import http.server
import threading
import urllib.parse
from xml.sax.saxutils import escape

TIME = "2024-01-01T00:00:00.000Z"


def md5(content):
    return hashlib.md5(content).hexdigest()


def error(status, code, more="", headers=None):
    return status, headers or {}, f"<Error><Code>{code}</Code>{more}</Error>"


def element(name, text):
    return f"<{name}>{escape(str(text))}</{name}>"


@dataclasses.dataclass
class Version:
    key: str
    body: bytes = b"content"
    id: str = "null"
    etag: str = ""
    headers: dict = dataclasses.field(default_factory=dict)
    # The documents of subresources such as `tagging`.
    settings: dict = dataclasses.field(default_factory=dict)
    # The sizes of the parts of a multipart upload.
    parts: tuple = ()

    def __post_init__(self):
        self.etag = self.etag or md5(self.body)


@dataclasses.dataclass
class Bucket:
    # The versions of one key are listed newest first.
    versions: list
    settings: dict = dataclasses.field(default_factory=dict)


@dataclasses.dataclass
class Request:
    method: str
    bucket: str
    key: str
    query: dict
    headers: dict


def versioned(versions, **settings):
    return Bucket(versions, {"versioning": "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"} | settings)


class Aws(http.server.ThreadingHTTPServer):
    request_queue_size, page_size = 256, 3

    def __init__(self, buckets):
        super().__init__(("127.0.0.1", 0), Handler)
        self.buckets, self.url, self.requests = buckets, f"http://127.0.0.1:{self.server_port}", []
        # The subresources that the key may not read.
        self.denied = set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def spell_key(self, key):
        return urllib.parse.quote_plus(key, safe="/")

    def marker(self, last):
        return element("NextKeyMarker", self.spell_key(last.key)) + element("NextVersionIdMarker", last.id)

    def token(self, last):
        return element("NextContinuationToken", last.key.encode().hex())

    def start_of(self, query):
        """The key after which a listing of objects begins."""
        return bytes.fromhex(query.get("continuation-token", "")).decode()

    def listing(self, bucket, query):
        has_versions = "versions" in query
        found = sorted((one for one in bucket.versions if one.key.startswith(query.get("prefix", ""))), key=lambda one: one.key)
        latest = {one.key: one for one in reversed(found)}
        if not has_versions:
            found = [one for one in found if latest[one.key] is one]
        after = query.get("key-marker", "") if has_versions else self.start_of(query)
        names = [(one.key, one.id) for one in found]
        marked = (after, query.get("version-id-marker"))
        found = found[names.index(marked) + 1:] if marked in names else [one for one in found if one.key > after]
        page, text = found[:self.page_size], element("EncodingType", "url")
        text += element("IsTruncated", str(page != found).lower())
        if page != found:
            text += self.marker(page[-1]) if has_versions else self.token(page[-1])
        for one in page:
            facts = {"Key": self.spell_key(one.key), "LastModified": TIME, "ETag": f'"{one.etag}"', "Size": len(one.body)}
            if has_versions:
                facts |= {"VersionId": one.id, "IsLatest": str(latest[one.key] is one).lower()}
            name = "Version" if has_versions else "Contents"
            text += f"<{name}>{''.join(element(*fact) for fact in facts.items())}</{name}>"
        name = "ListVersionsResult" if has_versions else "ListBucketResult"
        return 200, {}, f"<{name}>{text}</{name}>"

    def content(self, version, request):
        headers = {"ETag": f'"{version.etag}"', "Last-Modified": "Mon, 01 Jan 2024 00:00:00 GMT"} | version.headers
        if "partNumber" in request.query:
            return 206, headers, bytes(version.parts[int(request.query["partNumber"]) - 1])
        return 200, headers, version.body

    def answer(self, request):
        """Returns the status, the headers and the body."""
        if self.denied & request.query.keys():
            return error(403, "AccessDenied")
        if not request.bucket:
            entries = "".join(f"<Bucket>{element('Name', name)}{element('CreationDate', TIME)}</Bucket>" for name in self.buckets)
            return 200, {}, f"<ListAllMyBucketsResult><Buckets>{entries}</Buckets></ListAllMyBucketsResult>"
        target = self.buckets[request.bucket]
        if "versions" in request.query or "list-type" in request.query:
            return self.listing(target, request.query)
        if request.key:
            found = (one for one in target.versions if one.key == request.key and request.query.get("versionId", one.id) == one.id)
            if not (target := next(found, None)):
                return error(404, "NoSuchKey")
        subresources = request.query.keys() - {"versionId", "partNumber"}
        if request.key and not subresources:
            return self.content(target, request)
        document = target.settings.get(min(subresources, default=""))
        return (200, {}, document) if document else error(404, "NoSuchConfiguration")


class OldCeph(Aws):
    """It encodes keys, but not markers. It answers ListObjectsV2 as ListObjects."""

    def spell_key(self, key):
        return urllib.parse.quote(key)

    def marker(self, last):
        return element("NextKeyMarker", last.key) + element("NextVersionIdMarker", last.id)

    def token(self, last):
        return element("NextMarker", last.key)

    def start_of(self, query):
        return query.get("marker", "")


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, wbufsize = "HTTP/1.1", -1

    def log_message(self, *_):
        pass

    def do_GET(self):
        path, _, query = self.path.partition("?")
        bucket, _, key = urllib.parse.unquote(path[1:]).partition("/")
        request = Request(self.command, bucket, key, dict(urllib.parse.parse_qsl(query, keep_blank_values=True)), self.headers)
        self.server.requests.append(request)
        status, headers, body = self.server.answer(request)
        body = body.encode() if isinstance(body, str) else body
        self.send_response_only(status)
        for name, value in ({"Content-Length": len(body)} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_POST = do_GET
