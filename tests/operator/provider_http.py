"""The simulated providers that speak HTTP: buckets and WebDAV. Neither checks credentials."""

import itertools
import re
from urllib.parse import unquote, urlsplit

from provider_account import Account


def error(status, code):
    return status, {"retry-after": "1"} if status == 503 else {}, f"<Error><Code>{code}</Code></Error>".encode()


class Bucket(Account):
    def backend_url(self, prefix, home):
        if self.profile.protocol == "s3":
            return f"s3://bucket/{prefix}?endpoint={self.url}"

        config = home / "rclone.conf"
        config.write_text(f"[far]\ntype = s3\nprovider = Other\nendpoint = {self.url}\nenv_auth = false\n"
                          "access_key_id = a\nsecret_access_key = b\nno_check_bucket = true\nlist_version = 2\n")
        config.chmod(0o600)
        return f"rclone://far/bucket/{prefix}?config={config}"

    def delay(self, body):
        entries = body.count(b"<Key>") if body.startswith(b"<ListBucketResult>") else 0
        return self.profile.page_seconds * entries / self.profile.page_entries / self.speedup

    def respond(self, method, target, headers, body):
        is_conditional = method == "PUT" and ("if-match" in headers or "if-none-match" in headers)
        if self.is_throttled():
            return error(503, "SlowDown")
        if is_conditional and not self.profile.has_conditional_writes:
            return error(501, "NotImplemented")
        if method == "POST" and body.count(b"<Key>") > self.profile.deletions_per_request:
            return error(500, "InternalError")

        response = super().respond(method, target, headers, body)
        if method == "PUT" and response[0] == 200:
            self.note_write(unquote(urlsplit(target).path).removeprefix("/bucket/"))
        return response

    def listing(self, query):
        most = min(int(query.get("max-keys", 1000)), self.profile.page_entries)
        after = query.get("continuation-token") or query.get("start-after", "")
        keys = list(itertools.islice(self.entries(query.get("prefix", ""), after, "delimiter" not in query), most + 1))
        page = keys[:most]
        self.counts["listed"] += len(page)

        end = "<IsTruncated>false</IsTruncated>"
        if len(keys) > most:
            end = f"<IsTruncated>true</IsTruncated><NextContinuationToken>{page[-1]}</NextContinuationToken>"
        objects = "".join(f"<Contents><Key>{key}</Key><Size>{self.length(key)}</Size><ETag>{self.etag(key)}</ETag>"
                          "<LastModified>2023-11-14T22:13:20Z</LastModified></Contents>" for key in page if key[-1] != "/")
        folders = "".join(f"<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>" for key in page if key[-1] == "/")
        return 200, {}, f"<ListBucketResult>{end}{objects}{folders}</ListBucketResult>".encode()


def key_of(url):
    return unquote(urlsplit(url).path).strip("/")


class WebDav(Account):
    def backend_url(self, prefix, home):
        return f"{re.sub('^http', 'webdav', self.url)}/{prefix}?"

    def respond(self, method, target, headers, body):
        key = key_of(target)
        if method == "MKCOL" and self.is_folder(key):
            return 405, {}, b""
        if method in ("MKCOL", "PUT") and not self.is_folder(key.rpartition("/")[0]):
            return 409, {}, b""

        match method:
            case "MKCOL":
                self.make_folder(key)
            case "PUT":
                self.store(key, body)
            case "PROPFIND":
                return self.properties(key, headers["depth"])
            case "DELETE":
                status = 204 if key in self.objects else 404
                self.delete([key])
                return status, {}, b""
            case _ if key not in self.objects:
                return 404, {}, b""
            case "MOVE":
                destination = key_of(headers["destination"])
                if headers["overwrite"] == "F" and destination in self.objects:
                    return 412, {}, b""
                self.move(key, destination)
            case _:
                return self.read(key, method, headers.get("range"))
        return 201, {}, b""

    def properties(self, key, depth):
        if key in self.objects:
            entries = [key]
        elif self.is_folder(key):
            entries = [f"{key}/", *(self.list_folder(key) if depth == "1" else [])]
        else:
            return 404, {}, b""

        def describe(entry):
            kind = "<D:resourcetype><D:collection/></D:resourcetype>"
            if not entry.endswith("/"):
                kind = f"<D:resourcetype/><D:getcontentlength>{self.length(entry)}</D:getcontentlength>"
            return (f"<D:response><D:href>/{entry}</D:href><D:propstat><D:prop>{kind}</D:prop>"
                    "<D:status>HTTP/1.1 200 OK</D:status></D:propstat></D:response>")

        return 207, {}, f'<D:multistatus xmlns:D="DAV:">{"".join(map(describe, entries))}</D:multistatus>'.encode()
