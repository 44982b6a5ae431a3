"""Tests for the PROXY protocol header layout, and for the setting that lists trusted senders."""

import pytest

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.proxy.config import ProxyConfig
from dledger_py.remoting.proxy_protocol import TrustedBalancers
from dledger_py.remoting.wire.proxy_header import (
    HEADER_BYTES_MAX,
    NO_HEADER,
    ProxyHeaderError,
    parse_header,
)
from tests.remoting.proxy_headers import (
    BALANCER,
    CLIENT,
    CLOUD_EXTENSIONS,
    LOCAL,
    SIGNATURE,
    raw_v2,
    v1,
    v2,
)

IPV6 = (("2001:db8::7", 4711), ("2001:db8::100", 10901))
MAPPED = (("::ffff:192.0.2.7", 4711), ("::ffff:192.0.2.100", 10901))
LONGEST_IPV6 = ":".join(8 * ["ffff"])

VALID = {
    "v1": (v1(), (CLIENT, BALANCER)),
    "v1_ipv6": (v1(("2001:DB8:0::7", 4711), IPV6[1]), IPV6),
    "v1_mapped": (v1(*MAPPED), (CLIENT, BALANCER)),
    "v1_unknown": (b"PROXY UNKNOWN\r\n", None),
    "v1_longest": (f"PROXY UNKNOWN {LONGEST_IPV6} {LONGEST_IPV6} 65535 65535\r\n".encode(), None),
    "v2": (v2(), (CLIENT, BALANCER)),
    "v2_ipv6": (v2(*IPV6), IPV6),
    "v2_mapped": (v2(*MAPPED), (CLIENT, BALANCER)),
    "v2_extensions": (v2(extensions=CLOUD_EXTENSIONS), (CLIENT, BALANCER)),
    "v2_longest": (v2(extensions=bytes(HEADER_BYTES_MAX - len(v2()))), (CLIENT, BALANCER)),
    "v2_local": (LOCAL, None),
    "v2_local_with_a_family": (raw_v2(0x20, 0x11, CLOUD_EXTENSIONS), None),
    "v2_unspecified": (raw_v2(0x21, 0x00), None),
    "v2_udp": (raw_v2(0x21, 0x12, bytes(12)), None),
    "v2_unix": (raw_v2(0x21, 0x31, bytes(216)), None),
}

MALFORMED = [
    (b"PROXIMITY", "signature"),
    (SIGNATURE[:-1] + b"?", "signature"),
    (b"PROXY " + 101 * b"x" + b"\r\n", "within 107 bytes"),
    (b"PROXY \r\n", "two addresses and two ports"),
    (b"PROXY UNKNOWNS\r\n", "two addresses and two ports"),
    (v1().replace(b"TCP4", b"UDP4"), "two addresses and two ports"),
    (v1().replace(b" 4711", b" 04711"), "two addresses and two ports"),
    (v1().replace(b" 4711", b"  4711"), "two addresses and two ports"),
    (v1(("client.example", 1)), "two addresses and two ports"),
    (v1(("fe80::1%eth0", 1), IPV6[1]), "two addresses and two ports"),
    (v1(("192.0.2.07", 1)), "invalid address or port for TCP4"),
    (v1(("192.0.2.7", 65536)), "invalid address or port for TCP4"),
    (v1(IPV6[0], BALANCER), "invalid address or port for TCP6"),
    (raw_v2(0x31, 0x11, bytes(12)), "command byte 0x31"),
    (raw_v2(0x22, 0x11, bytes(12)), "command byte 0x22"),
    (raw_v2(0x21, 0x41, bytes(12)), "unknown address family or transport 0x41"),
    (raw_v2(0x21, 0x13, bytes(12)), "unknown address family or transport 0x13"),
    (raw_v2(0x21, 0x21, bytes(12)) + bytes(100), "12 bytes, expected 36"),
    (raw_v2(0x20, 0x00, bytes(HEADER_BYTES_MAX - 15))[:16], "longer than 4096 bytes"),
]


@pytest.mark.parametrize(("header", "endpoints"), VALID.values(), ids=VALID)
def test_a_header_is_parsed_when_it_is_complete_and_not_before(header, endpoints):
    assert {None} == {parse_header(header[:size]) for size in range(len(header))}
    assert (len(header), endpoints) == parse_header(header) == parse_header(header + b"\r\nmore")


def test_frames_tls_and_http_are_not_headers():
    for start in (b"\0", b"\x16", b"PRI", b"GET /", b"POST /", b"\r\nGET /"):
        assert NO_HEADER == parse_header(start)


@pytest.mark.parametrize(("header", "problem"), MALFORMED, ids=range(len(MALFORMED)))
def test_malformed_header_is_rejected_with_the_reason(header, problem):
    with pytest.raises(ProxyHeaderError, match=problem):
        parse_header(header)


def test_the_setting_lists_addresses_and_networks_of_both_families():
    balancers = TrustedBalancers(["192.0.2.7", "198.51.100.0/24", "2001:db8::/64"])

    assert all(ip in balancers for ip in ("192.0.2.7", "198.51.100.255", "2001:db8::1"))
    assert not any(ip in balancers for ip in ("192.0.2.8", "198.51.101.0", "2001:db9::1"))


@pytest.mark.parametrize("config", [BrokerConfig, NamesrvConfig, ProxyConfig])
def test_invalid_entry_in_the_setting_is_rejected_with_advice(config):
    for entry, advice in {
        "": "such as 10.0.0.7",
        "balancer.example": "host names and ports are not allowed",
        "192.0.2.7:80": "host names and ports are not allowed",
        "192.0.2.0/33": "such as 10.0.0.7",
        "192.0.2.7/24": "write 192.0.2.7 for a single address, or 192.0.2.0/24 for the whole",
        "::ffff:192.0.2.7": "write it as IPv4",
    }.items():
        with pytest.raises(ValueError, match=f"proxy_protocol_from: '{entry}' .*{advice}"):
            config(proxy_protocol_from=("127.0.0.1", entry))
