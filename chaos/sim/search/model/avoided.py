"""The situations that the generator does not draw, because the manual rules them out."""

AVOIDED = (
    (
        "Half or more of the voters of a broker group lose their disks.",
        "reference/guarantees",
        "It can be lost only if a majority of the voters lose their disks.",
    ),
    (
        "Push or gRPC consumers read their own group's dead letters.",
        "reference/consuming",
        "Other consumers store a copy and receive it again, so give them a separate group.",
    ),
    (
        "A backup without messages is restored on only some of a broker group's machines.",
        "reference/membership",
        "An empty group gets the name of a lost one if it runs at all the client addresses",
    ),
    (
        "An empty broker group with its own configuration file meets emptied name servers.",
        "reference/sending",
        "An empty group has a configuration file of its own",
    ),
    (
        "A handler that uses the group's retry policy fails a message more than three times.",
        "guide/features/retries",
        "after 10 s, 30 s, 1 min and so on up to 2 h",
    ),
    (
        "A member of a restored broker group returns with its old data.",
        "guide/operations/standby",
        "do not let the lost servers return with their data.",
    ),
)
"""Each situation has the page of the manual, and the sentence there that a test looks up."""
