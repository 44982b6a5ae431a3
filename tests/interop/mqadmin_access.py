"""Steps that test mqadmin's user and policy subcommands by their effect on the user `alice`."""

from mqadmin import Step, step


def _alice_sends(secret: str, expected: str) -> tuple[Step, ...]:
    return (
        step(f"AS alice {secret}"),
        step("sendMessage -t orders -p hello -b broker-a -i 0", expected, eventually=True),
        step("AS operator {secret}"),
    )


def _alice_asks(secret: str, expected: str) -> tuple[Step, ...]:
    """Return steps that request the route, because a producer does not report why it has none."""
    return (
        step(f"AS alice {secret}"),
        step("topicRoute -t orders", expected, eventually=True),
        step("AS operator {secret}"),
    )


def _without(text: str) -> str:
    return rf"\A(?![\s\S]*({text}|Exception))"


SENT, REFUSED = r" SEND_OK ", r"CODE: 16 "
EVERYWHERE = (r" to {routed} success", r" to {listed} success", _without("CODE"))
"""With -c, mqadmin sends a change to each address that it finds, and stops at the first error."""

ACCESS_STEPS = (
    step("createUser -c DefaultCluster -u alice -p first-secret", *EVERYWHERE),
    step("createUser -b {follower} -u bob -p secret-of-bob -t Super", r"to {follower} success"),
    step("createUser -b {leader} -u alice -p other-secret", r"CODE: 1 "),
    step("getUser -c DefaultCluster -u alice", r"^alice +null +Normal +enable", eventually=True),
    step("listUser -c DefaultCluster", r"^alice +null +Normal", r"^bob +null +Super +enable"),
    step("listUser -b {follower} -f ali", r"^alice ", _without("bob"), eventually=True),
    *_alice_asks("first-secret", REFUSED),
    # Policies.
    step(
        "createAcl -c DefaultCluster -s User:alice -r Topic:ord*,Group:shop -a Pub,Sub"
        " -i 127.0.0.0/8 -d Allow",
        *EVERYWHERE,
    ),
    step(
        "getAcl -c DefaultCluster -s User:alice",
        r"^User:alice +Custom +Topic:ord\* +\[Pub, Sub\] +\[127\.0\.0\.0/8\] +Allow",
        r"^User:alice +Custom +Group:shop ",
    ),
    step("listAcl -c DefaultCluster", r"^User:alice .* Group:shop ", r"^User:shop-producer "),
    step(
        "listAcl -b {follower} -s alice -r ord", r" Topic:ord\* ", _without("shop"), eventually=True
    ),
    *_alice_sends("first-secret", SENT),
    step(
        "updateAcl -c DefaultCluster -s User:alice -r Topic:ord* -a Sub -d Allow",
        *EVERYWHERE,
    ),
    *_alice_sends("first-secret", REFUSED + ".*alice.*Pub.*Topic:orders"),
    step("updateAcl -b {follower} -s User:alice -r Topic:ord* -a All -d Allow", r"success"),
    step("createAcl -b {leader} -s User:alice -r Topic:orders -a All -d Deny", r"success"),
    *_alice_asks("first-secret", REFUSED),
    step(
        "deleteAcl -c DefaultCluster -s User:alice -r Topic:orders",
        *EVERYWHERE,
    ),
    *_alice_sends("first-secret", SENT),
    step("createAcl -b {leader} -s User:carol -r Topic:orders -a Pub -d Allow", r"CODE: 3001 "),
    step("createAcl -b {leader} -s User:alice -r Queue:orders -a Pub -d Allow", r"CODE: 29 "),
    # A normal user cannot promote itself.
    step("AS alice first-secret"),
    step("updateUser -b {leader} -u alice -t Super", REFUSED),
    step("createAcl -b {follower} -s User:alice -r * -a All -d Allow", REFUSED),
    step("AS operator {secret}"),
    # Changes to a user.
    step("updateUser -c DefaultCluster -u alice -p second-secret", *EVERYWHERE),
    *_alice_asks("first-secret", REFUSED),
    *_alice_sends("second-secret", SENT),
    step("updateUser -b {follower} -u alice -s disable", r"^update user to {follower} success"),
    step("getUser -b {leader} -u alice", r"^alice +null +Normal +disable"),
    *_alice_asks("second-secret", REFUSED),
    step("deleteAcl -c DefaultCluster -s User:alice", *EVERYWHERE),
    step("getAcl -b {leader} -s User:alice", _without("Topic:")),
    step("deleteUser -c DefaultCluster -u alice", *EVERYWHERE),
    step("getUser -b {leader} -u alice", _without("alice")),
    step("listUser -b {leader}", r"^bob ", _without("alice")),
)
