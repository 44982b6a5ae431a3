"""The exchange in which both ends of a peer connection prove that they share a secret.

A member with a secret starts each connection with this exchange, after TLS and before the hello:

    dialler   [20, group]  its nonce
    listener  [21]         its nonce, and a signature with each of its secrets
    dialler   [22]         for each of those signatures, its own with the same secret, or zeros

Invariants:
- A signature covers both nonces, so a recorded exchange is useless.
- A signature covers the signer's role and the listener's cluster, group and name. A process at one
  member's address therefore gains nothing by passing the challenge on to a different member.
- The exchange does not protect the later frames from a process that relays or alters the
  connection to the intended member. Only TLS does that.

See also: `member_proof` for when the proof is required, and `peer_frames` for the framing.
"""

import hmac
import secrets
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from dledger_py.ledger.peers.frame_stream import RECEIVE_BYTES, FrameStream
from dledger_py.ledger.peers.member_proof import MemberProof, PeerTrust
from dledger_py.ledger.peers.peer_frames import (
    HELLO_LIMIT_BYTES,
    FrameReader,
    PeerFrameError,
    decode_array,
    encode_array,
)
from dledger_py.ledger.repair.fetch_frames import decode_refusal
from dledger_py.runtime.host import Host, Socket

CHALLENGE_TAG: Final = 20
RESPONSE_TAG: Final = 21
PROOF_TAG: Final = 22

NONCE_BYTES: Final = 32
SIGNATURE_BYTES: Final = 32

SECRETS_MAX: Final = 16
"""How many secrets a listener proves. A rotation needs two, and the frames must stay small."""

NOT_PROVEN: Final = (
    "the peer did not prove that it is the expected member and has the cluster key; all members "
    "need release 0.12 or later, the same access.key_file and the same cluster id"
)
"""The only thing that an unproven peer is told, and what both sides log."""


class ProofFailed(OSError):
    """The listening member refused the connection, or did not prove a secret that it had to."""


class ProofUnsupported(Exception):
    """The listener closed the connection as earlier releases do, and no proof is required."""


async def challenge(sock: Socket, peer: str, proof: MemberProof, host: Host) -> PeerTrust:
    """Perform the dialler's side with the member `peer`. The caller must apply a timeout.

    **Raises** ProofFailed, ProofUnsupported, and OSError if the connection fails.
    """
    config, own_nonce = proof.config, secrets.token_bytes(NONCE_BYTES)
    stream = FrameStream(sock, host, FrameReader(HELLO_LIMIT_BYTES))
    frame = None
    try:
        with suppress(ConnectionResetError, BrokenPipeError):
            await stream.send(encode_array([CHALLENGE_TAG, config.group], NONCE_BYTES) + own_nonce)
            frame = await stream.receive()
        if frame is None and proof.is_required:  # This is not a refusal. The peer may be stopping.
            raise OSError(
                "the peer closed the connection instead of proving the cluster key; check that it "
                "runs release 0.12 or later"
            )
        if frame is None:
            raise ProofUnsupported
        values, body = decode_array(frame[0]), frame[1]
        if values != [RESPONSE_TAG]:  # For example, the listener requires TLS.
            raise ProofFailed(decode_refusal(encode_array(values, len(body)) + body) or NOT_PROVEN)
    except PeerFrameError:
        raise ProofFailed(NOT_PROVEN) from None
    subject = _subject(proof, peer, own_nonce, body[:NONCE_BYTES])
    own_secrets = proof.secrets()
    shared = [
        next((key for key in own_secrets if _is_signed(signature, key, b"listener", subject)), None)
        for signature in _split(body[NONCE_BYTES:])
    ]
    signatures = b"".join(
        _sign(key, b"dialler", subject) if key else bytes(SIGNATURE_BYTES) for key in shared
    )
    # This is sent even without a shared secret, so that the listener can log the cause.
    await stream.send(encode_array([PROOF_TAG], len(signatures)) + signatures)
    trust = PeerTrust(proof, frozenset(filter(None, shared)))
    if not trust.is_sufficient:
        raise ProofFailed(NOT_PROVEN)
    return trust


def is_challenge(header: bytes) -> bool:
    """Check whether a connection's first frame is a challenge. **Raises** PeerFrameError."""
    return decode_array(header)[:1] == [CHALLENGE_TAG]


async def respond(
    sock: Socket, frame: tuple[bytes, bytes], proofs: Mapping[str, MemberProof], host: Host
) -> tuple[PeerTrust, bytes] | None:
    """Perform the listener's side for the challenge in `frame`. The caller must apply a timeout.

    Return what the peer has proved, and the bytes that followed its proof. Return None if the peer
    closes the connection first.

    **Raises** PeerFrameError if the challenge is malformed, and OSError if the connection fails.
    """
    values, peer_nonce = decode_array(frame[0]), frame[1]
    if len(values) != 2 or type(values[1]) is not str or len(peer_nonce) != NONCE_BYTES:
        raise PeerFrameError("the peer sent an invalid challenge")
    proof, own_nonce = proof_of(values[1], proofs), secrets.token_bytes(NONCE_BYTES)
    own_secrets = proof.secrets()[:SECRETS_MAX] if proof else ()
    subject = _subject(proof, proof.config.node, peer_nonce, own_nonce) if proof else b""
    body = own_nonce + b"".join(_sign(key, b"listener", subject) for key in own_secrets)
    await FrameStream(sock, host, FrameReader()).send(
        encode_array([RESPONSE_TAG], len(body)) + body
    )

    # The size is known, and a frame reader would lift its limit before the hello has arrived.
    head = encode_array([PROOF_TAG], len(own_secrets) * SIGNATURE_BYTES)
    size_bytes, received = len(head) + len(own_secrets) * SIGNATURE_BYTES, b""
    while len(received) < size_bytes:
        await host.wait_readable(sock)
        with suppress(BlockingIOError):
            if not (content := sock.recv(RECEIVE_BYTES)):
                return None
            received += content
    if not received.startswith(head):
        raise PeerFrameError("the peer sent an invalid proof")
    pairs = zip(own_secrets, _split(received[len(head) : size_bytes]), strict=True)
    shared = (key for key, signature in pairs if _is_signed(signature, key, b"dialler", subject))
    return PeerTrust(proof, frozenset(shared)), received[size_bytes:]


def proof_of(group: str, proofs: Mapping[str, MemberProof]) -> MemberProof | None:
    """Return the proof for `group`. For an unknown group, return the strictest one."""
    strictest = max(proofs.values(), key=lambda proof: proof.is_required, default=None)
    return proofs.get(group, strictest)


def _subject(proof: MemberProof, listener: str, dialler_nonce: bytes, nonce: bytes) -> bytes:
    return (
        encode_array([proof.config.cluster, proof.config.group, listener]) + dialler_nonce + nonce
    )


def _sign(key: bytes, role: bytes, subject: bytes) -> bytes:
    return hmac.digest(key, role + subject, "sha256")


def _is_signed(signature: bytes, key: bytes, role: bytes, subject: bytes) -> bool:
    return hmac.compare_digest(signature, _sign(key, role, subject))


def _split(signatures: bytes) -> list[bytes]:
    starts = range(0, len(signatures), SIGNATURE_BYTES)
    return [signatures[start : start + SIGNATURE_BYTES] for start in starts]
