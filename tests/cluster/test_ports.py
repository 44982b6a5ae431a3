"""Tests of ports that stay reserved while no process listens on them."""

import os
import socket
from collections.abc import Iterator

import pytest

from dledger_py.cluster.errors import PortTaken
from dledger_py.cluster.ports import PortReservations, port_owner


@pytest.fixture
def reservations() -> Iterator[PortReservations]:
    held = PortReservations()
    yield held
    held.close()


def listener(port: int = 0) -> socket.socket:
    return socket.create_server(("127.0.0.1", port))


def test_a_server_can_listen_on_a_reserved_port_repeatedly(reservations: PortReservations) -> None:
    port = reservations.reserve_any()

    for _ in range(2):
        with listener(port) as server, socket.create_connection(("127.0.0.1", port)):
            server.accept()[0].close()


def test_two_servers_cannot_listen_on_one_reserved_port(reservations: PortReservations) -> None:
    port = reservations.reserve_any()

    with listener(port), pytest.raises(OSError, match="in use"):
        listener(port)


def test_the_kernel_does_not_assign_a_reserved_port(reservations: PortReservations) -> None:
    port = reservations.reserve_any()

    with socket.socket() as other_socket, pytest.raises(OSError, match="in use"):
        other_socket.bind(("127.0.0.1", port))


@pytest.mark.parametrize("port", [-1, 0, 65_536])
def test_an_out_of_range_port_is_rejected(reservations: PortReservations, port: int) -> None:
    with pytest.raises(PortTaken, match=f"port {port} for n0 is out of range"):
        reservations.reserve(port, purpose="n0")


def test_a_port_can_be_reserved_for_only_one_server(reservations: PortReservations) -> None:
    port = reservations.reserve_any()

    with pytest.raises(
        PortTaken, match=f"port {port} for n0 is already assigned to another server"
    ):
        reservations.reserve(port, purpose="n0")


def test_the_vip_port_is_reserved_together_with_its_broker_port(
    reservations: PortReservations,
) -> None:
    port = reservations.reserve_any_with_vip()

    with socket.socket() as other_socket, pytest.raises(OSError, match="in use"):
        other_socket.bind(("127.0.0.1", port - 2))
    with listener(port), listener(port - 2):
        pass


def test_reserved_port_pairs_do_not_overlap(reservations: PortReservations) -> None:
    """The test reserves enough pairs that some candidate ports are adjacent."""
    upper = [reservations.reserve_any_with_vip() for _ in range(300)]

    assert len({*upper, *(port - 2 for port in upper)}) == 600


def test_a_port_in_use_is_explained(reservations: PortReservations) -> None:
    with listener() as other:
        port = other.getsockname()[1]

        with pytest.raises(PortTaken) as caught:
            reservations.reserve(port, purpose="the name server")

    assert f"port {port} for the name server is in use by pid {os.getpid()} (" in str(caught.value)
    assert "--namesrv-port" in caught.value.hint
    assert "--ports free" in str(caught.value)


def test_a_free_port_has_no_holder(reservations: PortReservations) -> None:
    assert port_owner(reservations.host, reservations.reserve_any()) is None


@pytest.mark.parametrize(
    ("host", "is_holder"),
    [
        ("127.0.0.1", True),
        ("localhost", True),
        ("0.0.0.0", True),
        ("::", True),
        ("127.0.0.2", False),
    ],
)
def test_only_a_listener_on_an_overlapping_address_holds_a_port(host: str, is_holder: bool) -> None:
    with listener() as other:
        assert is_holder == bool(port_owner(host, other.getsockname()[1]))


def test_reserving_several_ports_is_all_or_nothing(reservations: PortReservations) -> None:
    free = reservations.reserve_any()
    reservations.release(free)
    with listener() as other:
        taken = other.getsockname()[1]

        assert not reservations.reserve_if_free([free, taken])

    assert reservations.reserve_if_free([free])
