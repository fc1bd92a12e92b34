"""An OpenID Connect provider that signs whatever a test asks for. keycloak.py has a real one."""

import base64
import hashlib
import http.server
import itertools
import json
import secrets
import threading
import time
from urllib.parse import parse_qsl, urlencode, urlsplit

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils

CLIENT = ("minfs", "a secret:+")


def encoded(data):
    data = data.to_bytes((data.bit_length() + 7) // 8) if isinstance(data, int) else data
    return base64.urlsafe_b64encode(data if isinstance(data, bytes) else json.dumps(data).encode()).rstrip(b"=").decode()


class Key:
    def __init__(self, algorithm="RS256", use="sig"):
        self.id, self.algorithm = secrets.token_hex(4), algorithm
        self.private = rsa.generate_private_key(65537, 2048) if algorithm == "RS256" else ec.generate_private_key(ec.SECP256R1())
        numbers = self.private.public_key().public_numbers()
        self.public = {"kid": self.id, "use": use, "alg": algorithm}
        if algorithm == "RS256":
            self.public |= {"kty": "RSA", "n": encoded(numbers.n), "e": encoded(numbers.e)}
        else:
            self.public |= {"kty": "EC", "crv": "P-256", "x": encoded(numbers.x.to_bytes(32)), "y": encoded(numbers.y.to_bytes(32))}

    def sign(self, message):
        if self.algorithm == "RS256":
            return self.private.sign(message, padding.PKCS1v15(), hashes.SHA256())
        return b"".join(part.to_bytes(32) for part in utils.decode_dss_signature(self.private.sign(message, ec.ECDSA(hashes.SHA256()))))


class Provider(http.server.ThreadingHTTPServer):
    def __init__(self, port=0):
        super().__init__(("127.0.0.1", port), Handler)
        self.issuer, self.keys = f"http://127.0.0.1:{self.server_port}/realm", [Key(), Key("ES256"), Key(use="enc")]
        # Who signs in at the browser: the claims of its ID token, and those that only `userinfo` has.
        self.person, self.more = {}, {}
        self.seconds = itertools.count(int(time.time()) - 1000)
        self.codes, self.fetches, self.is_away = {}, 0, False
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def token(self, key=None, header=None, sign=None, **claims):
        key = key or self.keys[0]
        # Each token is a second younger than the one before it, so their order is known.
        claims = {"iss": self.issuer, "aud": CLIENT[0], "sub": "1", "iat": next(self.seconds), "exp": int(time.time()) + 300} | claims
        claims = {name: value for name, value in claims.items() if value is not None}
        message = f"{encoded({'alg': key.algorithm, 'kid': key.id} | (header or {}))}.{encoded(claims)}"
        return f"{message}.{encoded((sign or key.sign)(message.encode()))}"


class Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def answer(self, status, document=None, **headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def do_GET(self):
        own, url = self.server, urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        match url.path.removeprefix("/realm/"):
            case _ if own.is_away:
                self.answer(503)
            case ".well-known/openid-configuration":
                names = ["jwks_uri", "authorization_endpoint", "token_endpoint", "userinfo_endpoint"]
                self.answer(200, {"issuer": own.issuer} | {name: f"{own.issuer}/{name}" for name in names})
            case "jwks_uri":
                own.fetches += 1
                self.answer(200, {"keys": [{"kty": "new"}, *(key.public for key in own.keys)]})
            case "authorization_endpoint":
                own.codes[code := secrets.token_hex(8)] = query
                self.answer(302, Location=f"{query['redirect_uri']}?{urlencode({'code': code, 'state': query['state']})}")
            case "userinfo_endpoint":
                self.answer(200, {"sub": own.person["sub"]} | own.more)

    def do_POST(self):
        own, form = self.server, dict(parse_qsl(self.rfile.read(int(self.headers["content-length"])).decode()))
        if self.headers["authorization"] != "Basic " + base64.b64encode(b"minfs:a+secret%3A%2B").decode():
            return self.answer(401, {"error": "invalid_client"})
        asked = own.codes.pop(form["code"], {})
        proof = encoded(hashlib.sha256(form["code_verifier"].encode()).digest()), form["redirect_uri"]
        if (asked.get("code_challenge"), asked.get("redirect_uri")) != proof:
            return self.answer(400, {"error": "invalid_grant"})
        self.answer(200, {"access_token": "opaque", "id_token": own.token(**{"nonce": asked["nonce"]} | own.person)})
