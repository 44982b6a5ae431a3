"""Builds PROXY protocol headers the way load balancers write them."""

from ipaddress import ip_address

SIGNATURE = bytes.fromhex("0d0a0d0a000d0a515549540a")
CLIENT = ("192.0.2.7", 4711)
BALANCER = ("192.0.2.100", 10901)


def v1(source=CLIENT, destination=BALANCER):
    family = 6 if ":" in source[0] else 4
    line = f"PROXY TCP{family} {source[0]} {destination[0]} {source[1]} {destination[1]}\r\n"
    return line.encode()


def v2(source=CLIENT, destination=BALANCER, extensions=b""):
    addresses = ip_address(source[0]).packed + ip_address(destination[0]).packed
    ports = source[1].to_bytes(2) + destination[1].to_bytes(2)
    return raw_v2(0x21, 0x21 if ":" in source[0] else 0x11, addresses + ports + extensions)


def raw_v2(command, protocol, rest=b""):
    return SIGNATURE + bytes([command, protocol]) + len(rest).to_bytes(2) + rest


def tlv(kind, value):
    return bytes([kind]) + len(value).to_bytes(2) + value


LOCAL = raw_v2(0x20, 0x00)
CLOUD_EXTENSIONS = tlv(0x03, b"\1\2\3\4") + tlv(0xEA, b"\1vpce-0123") + tlv(0x04, bytes(50))
"""A checksum, a vendor's endpoint id, and padding."""
