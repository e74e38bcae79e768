"""What the cache of downloads reads: first bytes, requests, answers, and imported recordings."""

import contextlib
import re

import h11

from prism_agent.network.downloads import archive, rules
from prism_agent.network.proxy import host_sniffing, sharing, trust
from prism_contract.downloads import Mode
from prism_daemon_base.recording_gaps import read_gaps

_SENT = {b"host", b"user-agent", b"accept-encoding", b"content-length"}


def run(data: bytes) -> None:
    for host in (host_sniffing.host_in_tls(data), host_sniffing.host_in_http(data)):
        assert not host or re.fullmatch("[-_.a-z0-9]{1,253}", host)
    with contextlib.suppress(archive.NoRecordingError):
        listing = archive.read_list("", lambda at, size: data[at : at + size], len(data), 1 << 20)
        assert all(it.position + it.head.size <= len(data) for it in listing.answers.values())
    assert all(each.text.isprintable() for each in read_gaps(data))
    trust.trust_files(data, Mode.CACHE)
    with contextlib.suppress(h11.ProtocolError):
        _exchange(*data.partition(b"\0")[::2])


def _exchange(sent: bytes, answered: bytes) -> None:
    program = h11.Connection(h11.SERVER)
    host = h11.Connection(h11.CLIENT)
    program.receive_data(sent)
    request = program.next_event()
    if not isinstance(request, h11.Request):
        return
    method = request.method
    target = request.target
    headers = list(request.headers)
    if sharing.why_private(method, target, headers, records=True):
        return
    lookup, conditions = sharing.make_lookup(method, target, headers, b"")
    for_host = sharing.headers_for_host(lookup, "example.org")
    assert all(each in lookup.headers or each[0] in _SENT for each in for_host)
    host.send(h11.Request(method=method, target=target, headers=for_host))
    host.receive_data(answered)
    answer = host.next_event()
    if not isinstance(answer, h11.Response):
        return
    head, _ = sharing.make_head(method, answer.status_code, answer.headers, "")
    for stored in (rules.for_cache(head), rules.for_recording(head), rules.apply_304(head, head)):
        if stored is not None:
            assert not stored.get("set-cookie")
            rules.is_fresh(stored, lookup.age_s_max)
            fitted = sharing.fit(stored, method, conditions)
            assert fitted.end == -1 or 0 <= fitted.start <= fitted.end <= max(stored.size, 0)
