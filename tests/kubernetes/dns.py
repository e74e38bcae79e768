"""A DNS server for the services of a Kubernetes cluster: dns.py ADDRESS API TOKEN.

It answers as CoreDNS does with the settings of kubeadm: each answer is kept for 30 seconds, also
that a name does not exist. So a pod that was replaced has its old address for some time.
"""

import json
import socketserver
import ssl
import struct
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from typing import Any

TTL_S = 30
_DOMAIN = ".svc.cluster.local"
_TYPE_A = 1
_NAME_ERROR = 3


class Services:
    """The names of services and of the pods behind them, from the API of Kubernetes."""

    def __init__(self, api: str, token: str) -> None:
        self._api = api
        self._headers = {"Authorization": f"Bearer {token}"}
        self._answers: dict[str, tuple[float, list[str]]] = {}

    def find(self, name: str) -> list[str]:
        """Return the addresses of a name; none if it does not exist."""
        expires, addresses = self._answers.get(name, (0.0, []))
        if time.monotonic() > expires:
            addresses = self._look_up(name)
            self._answers[name] = (time.monotonic() + TTL_S, addresses)
        return addresses

    def _look_up(self, name: str) -> list[str]:
        if not name.endswith(_DOMAIN):
            return []
        *host, service, namespace = name.removesuffix(_DOMAIN).rsplit(".", 2)
        try:
            found = self._get(f"/api/v1/namespaces/{namespace}/services/{service}")
        except urllib.error.HTTPError:
            return []
        address = found["spec"]["clusterIP"]
        if address != "None":
            return [] if host else [address]
        selector = urllib.parse.quote(f"kubernetes.io/service-name={service}")
        slices = self._get(
            f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
            f"?labelSelector={selector}"
        )
        return [
            address
            for each in slices["items"]
            for endpoint in each["endpoints"] or []
            if endpoint["conditions"].get("ready") and host in ([], [endpoint.get("hostname")])
            for address in endpoint["addresses"]
        ]

    def _get(self, path: str) -> Any:
        request = urllib.request.Request(self._api + path, headers=self._headers)
        # The certificate of this API server is new, and the network is its own.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        with urllib.request.urlopen(request, timeout=10, context=context) as reply:
            return json.load(reply)


def answer(query: bytes, services: Services) -> bytes:
    """Return the answer to a DNS query with one question."""
    position = 12
    labels = []
    while size := query[position]:
        labels.append(query[position + 1 : position + 1 + size].decode().lower())
        position += 1 + size
    question = query[12 : position + 5]
    (kind,) = struct.unpack_from("!H", query, position + 1)
    addresses = services.find(".".join(labels))
    # The name of a record is a pointer to that of the question.
    records = [
        struct.pack("!HHHIH4s", 0xC00C, _TYPE_A, 1, TTL_S, 4, bytes(map(int, each.split("."))))
        for each in addresses
        if kind == _TYPE_A
    ]
    flags = 0x8580 | (0 if addresses else _NAME_ERROR)
    return (
        query[:2] + struct.pack("!5H", flags, 1, len(records), 0, 0) + question + b"".join(records)
    )


def main() -> None:
    address, api, token = sys.argv[1:]
    services = Services(api, token)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            query, client = self.request
            client.sendto(answer(query, services), self.client_address)

    socketserver.ThreadingUDPServer((address, 53), Handler).serve_forever()


if __name__ == "__main__":
    main()
