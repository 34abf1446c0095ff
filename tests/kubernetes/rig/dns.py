"""`python dns.py API STATE`: a stand-in for the DNS of a cluster. It forwards no question.

It has the A records of Services, and of the pods of headless Services. Like CoreDNS, it also caches negative answers.
"""

import json
import socket
import ssl
import struct
import sys
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

CACHE_S = 5
DOMAIN = ".svc.cluster.local"
HEADER_BYTES = 12
FOUND, NO_SUCH_NAME = 0x8580, 0x8583
NAME_OF_QUESTION = 0xC000 | HEADER_BYTES


class Resolver:
    def __init__(self, api, state):
        self._api = api
        self._tls = ssl.create_default_context(cafile=state / "cert.pem")
        self._login = {"Authorization": f"Bearer {(state / 'token').read_text().strip()}"}
        self._cache = {}

    def _get(self, path):
        request = urllib.request.Request(self._api + path, headers=self._login)
        with urllib.request.urlopen(request, context=self._tls, timeout=4) as answer:
            return json.load(answer)

    def _look_up(self, name):
        labels = name.removesuffix(DOMAIN).split(".")
        if not name.endswith(DOMAIN) or len(labels) not in (2, 3) or labels[-1] == "svc":
            return []
        *host, service, namespace = labels
        try:
            address = self._get(f"/api/v1/namespaces/{namespace}/services/{service}")["spec"]["clusterIP"]
        except urllib.error.HTTPError:
            return []
        if address != "None":
            return [] if host else [address]
        slices = f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
        found = self._get(f"{slices}?labelSelector=kubernetes.io/service-name={service}")["items"]
        ready = (end for piece in found for end in piece.get("endpoints") or [] if end["conditions"].get("ready"))
        return [end["addresses"][0] for end in ready if host in ([], [end.get("hostname")])]

    def answer(self, server, query, client):
        labels, at = [], HEADER_BYTES
        while query[at]:
            labels.append(query[at + 1 : at + 1 + query[at]].decode().lower())
            at += 1 + query[at]
        name, wants_ipv4 = ".".join(labels), query[at + 1 : at + 3] == b"\0\1"
        if time.monotonic() >= self._cache.get(name, (0, []))[0]:
            self._cache[name] = time.monotonic() + CACHE_S, self._look_up(name)
        found = self._cache[name][1]
        head = struct.pack("!HHHIH", NAME_OF_QUESTION, 1, 1, CACHE_S, 4)
        records = [head + socket.inet_aton(address) for address in found if wants_ipv4]
        header = query[:2] + struct.pack("!HHHHH", FOUND if found else NO_SUCH_NAME, 1, len(records), 0, 0)
        server.sendto(header + query[HEADER_BYTES : at + 5] + b"".join(records), client)


if __name__ == "__main__":
    resolver = Resolver(sys.argv[1], Path(sys.argv[2]))
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("10.200.0.1", 53))
        while True:
            threading.Thread(target=resolver.answer, args=(server, *server.recvfrom(1500)), daemon=True).start()
