"""Prints what a client needs to connect: a URL, or the settings of one of Apache's clients."""

import json
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import click
from attrs import evolve, frozen

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.cli.access.command_group import AccessTarget, access, with_target
from dledger_py.cli.options.connection import (
    run_requests,
    security_options,
    selected_cluster,
    selected_key_file,
)
from dledger_py.cli.options.declarations import JSON
from dledger_py.cli.terminal.exits import fail
from dledger_py.cli.terminal.output import hint, print_result
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.tls import SYSTEM
from dledger_py.readers.environment import CA_VARIABLE
from dledger_py.runtime.addresses import is_ip
from dledger_py.values.cluster_urls import ClusterUrl

GRPC_PORT: Final = 8081
CA_FILE: Final = "cluster-ca.pem"

CLIENT: Final = click.option(
    "--client",
    type=click.Choice(["java", "go", "grpc", "console"]),
    help="Print the settings for this client of Apache's, or for the console, instead of a URL.",
)


@frozen
class ClientSettings:
    """How one kind of client reaches the cluster."""

    client: str | None
    cluster: ClusterUrl
    addresses: str = ""
    """The addresses in the form that the client accepts."""

    def url(self, user: str, secret: str) -> str:
        return evolve(self.cluster, user=user, secret=secret).reveal()

    def text(self, user: str, secret: str) -> str:
        """Return the settings for a user, in the syntax of the client."""
        if self.client is None:
            return f"DLEDGER_URL={self.url(user, secret)}"
        if self.client == "console":
            return f"Access key: {user}\nSecret key: {secret}"
        lines = {"java": _java, "go": _go, "grpc": _grpc}[self.client]
        return "\n".join(lines(self, *map(json.dumps, (self.addresses, user, secret))))


def read_client_settings(target: AccessTarget, client: str | None) -> ClientSettings:
    """Look up the addresses that this kind of client needs."""
    cluster = selected_cluster(target.key_file)
    if client is None and cluster.tls and not cluster.authorities:
        cluster = evolve(cluster, authorities=_authorities_of_ca_file())
    addresses: Iterable[str] = cluster.name_servers
    if client == "grpc":
        addresses = run_requests(_grpc_endpoints, target)
    if client == "go":
        addresses = map(_as_go_accepts, addresses)
    return ClientSettings(client, cluster, ";".join(addresses))


def _authorities_of_ca_file() -> tuple[str, ...]:
    """Return the `ca=` that replaces the command's CA file, or explain that clients need it."""
    from dledger_py.authority import identifiers_in

    path = security_options()["tls"] or os.environ.get(CA_VARIABLE)
    if not path or path == SYSTEM:
        return ()
    with suppress(ValueError):  # OpenSSL has accepted the file, but reads more formats.
        if identifiers := identifiers_in(Path(path).read_bytes()):
            return identifiers
    hint(
        f"the URL has no ca=, which can only name a CA that dledger created; give clients a copy "
        f"of {path} and set {CA_VARIABLE} to its path"
    )
    return ()


@access.command("client-settings")
@with_target
@click.argument("name")
@CLIENT
@JSON
def client_settings(target: AccessTarget, name: str, client: str | None, as_json: bool) -> None:
    """Print the URL or the client settings of a user, with SECRET in place of its secret."""
    text = read_client_settings(target, client).text(name, "SECRET")
    print_result({"user": name, "settings": text}, *text.splitlines(), as_json=as_json)


@access.command()
@with_target
@JSON
def ca(target: AccessTarget, as_json: bool) -> None:
    """Print the certificate of the cluster's CA, for clients that need a file."""
    from dledger_py.authority import trust_anchor

    key_file = selected_key_file(target.key_file)
    authorities = ClusterKeys.read(key_file).authorities if key_file else ()
    pem = "".join(authority.certificate for authority in authorities)
    pem = pem or "".join(map(trust_anchor, selected_cluster(target.key_file).authorities))
    if not pem:
        fail("the CA is unknown; select the cluster's secret file, or a URL that has ca=")
    print_result({"certificate": pem}, *pem.splitlines(), as_json=as_json)


def _java(settings: ClientSettings, addresses: str, user: str, secret: str) -> Iterable[str]:
    if settings.cluster.tls:
        if settings.cluster.authorities:
            yield f"// Write the CA file with: dledger access ca > {CA_FILE}"
        yield (
            "// JVM options: -Dtls.enable=true -Dtls.test.mode.enable=false "
            f"-Dtls.client.authServer=true -Dtls.client.trustCertPath={CA_FILE}"
        )
    yield f"var hook = new AclClientRPCHook(new SessionCredentials({user}, {secret}));"
    yield "var producer = new DefaultMQProducer(group, hook); // A consumer takes the hook too."
    yield f"producer.setNamesrvAddr({addresses});"


def _go(settings: ClientSettings, addresses: str, user: str, secret: str) -> Iterable[str]:
    if settings.cluster.tls:
        yield "// Go's released client has no TLS. On every server, add the client's network to"
        yield "// tls.plain_text_from. Its messages then cross the network unencrypted."
    yield "// The package consumer has the same options."
    servers = addresses.replace(";", '", "')
    yield f"producer.WithNsResolver(primitive.NewPassthroughResolver([]string{{{servers}}})),"
    yield (
        "producer.WithCredentials("
        f"primitive.Credentials{{AccessKey: {user}, SecretKey: {secret}}}),"
    )


def _grpc(settings: ClientSettings, addresses: str, user: str, secret: str) -> Iterable[str]:
    yield "// This is Java. In other languages, use one DNS name for all brokers as the endpoint."
    yield "// If the brokers set grpc.listen, use that port."
    yield "var configuration = ClientConfiguration.newBuilder()"
    yield f"    .setEndpoints({addresses})"
    yield f"    .setCredentialProvider(new StaticSessionCredentialsProvider({user}, {secret}))"
    yield "    .build();"


async def _grpc_endpoints(target: AccessTarget) -> list[str]:
    """Return the default gRPC address of each member. Brokers do not report `grpc.listen`."""
    info = await target.admin.cluster_info()
    groups = [g for g in info.broker_addr_table.values() if target.cluster in (None, g.cluster)]
    members = sorted(address for group in groups for address in group.broker_addrs.values())
    return list(dict.fromkeys(f"{member.rpartition(':')[0]}:{GRPC_PORT}" for member in members))


def _as_go_accepts(address: str) -> str:
    """Go refuses a host name unless it has this prefix, which it then removes."""
    return address if is_ip(parse_address(address)[0]) else f"http://{address}"
