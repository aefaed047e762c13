"""The part of Google Cloud Storage's JSON API that gcsfs uses for Zoofleet, as a WSGI application with one bucket."""

import gzip
import itertools
import json
import threading

from werkzeug.wrappers import Request, Response

PAGE = 25


def _json(value, status=200):
    return Response(json.dumps(value), status, mimetype="application/json")


def _error(status):
    return _json({"error": {"code": status, "message": f"status {status}"}}, status)


class FakeGcs:
    def __init__(self):
        self._objects, self._generations, self._lock = {}, itertools.count(10**15), threading.Lock()

    @Request.application
    def __call__(self, request):
        bucket, _, name = request.path.partition("/storage/v1/b/")[2].partition("/o")
        name, _, target = name[1:].partition("/rewriteTo/b/bucket/o/")
        with self._lock:
            if bucket != "bucket" or (name and name not in self._objects):
                return _error(404)
            if not name:
                return self._upload(request) if request.method == "POST" else self._list(request.args)
            facts, data = self._objects[name]
            if target:
                return _json({"done": True, "resource": self._store(facts | {"name": target}, data)})
            if request.method == "DELETE":
                del self._objects[name]
                return Response(status=204)
        return self._download(request, facts, data) if request.args.get("alt") == "media" else _json(facts)

    def _store(self, facts, data):
        facts = facts | {"bucket": "bucket", "size": str(len(data)), "generation": str(next(self._generations))}
        self._objects[facts["name"]] = facts, data
        return facts

    def _upload(self, request):
        parts = request.get_data().split(f"--{request.mimetype_params['boundary']}".encode())
        facts, data = (part.partition(b"\n\n")[2][:-1] for part in parts[1:3])
        facts = json.loads(facts)
        if request.args.get("ifGenerationMatch") == "0" and facts["name"] in self._objects:
            return _error(412)
        return _json(self._store(facts, data))

    def _list(self, query):
        first = query.get("pageToken") or query.get("startOffset", "")
        names = sorted(name for name in self._objects if name.startswith(query.get("prefix", "")) and name >= first)
        more = {"nextPageToken": names[PAGE]} if len(names) > PAGE else {}
        return _json({"kind": "storage#objects", "items": [self._objects[name][0] for name in names[:PAGE]]} | more)

    def _download(self, request, facts, data):
        headers = {"X-Goog-Generation": facts["generation"], "ETag": "not-the-generation"}
        if encoding := facts.get("contentEncoding"):
            if encoding == "gzip" and "gzip" not in request.headers.get("Accept-Encoding", ""):
                return Response(gzip.decompress(data), headers=headers)  # transcoding ignores the range
            headers["Content-Encoding"] = encoding
        if request.range is None:
            return Response(data, headers=headers)
        if (span := request.range.range_for_length(len(data))) is None:
            return _error(416)
        headers["Content-Range"] = request.range.to_content_range_header(len(data))
        return Response(data[slice(*span)], 206, headers)
