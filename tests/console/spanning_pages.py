"""The pages that span broker groups, in the cluster of `tests.admin.two_groups`."""

NOTICE = "This page is incomplete: broker group broker-b"

SPANNING = {
    # Each page, and a text that broker-a contributes to it.
    "/": "broker-a",
    "/topics": "OnlyA",
    "/topic?name=Both": "broker-a",
    "/topic?name=OnlyB": "",
    "/topic/create?step=preview&name=New": "",
    "/topic/settings?name=Both": "",
    "/topic/delete?name=Both": "cannot be deleted everywhere",
    "/topic/queue?topic=Both&broker=broker-b&queue=0": "",
    "/topic/lite?topic=Rooms&name=lobby": "",
    "/groups": "billing",
    "/group?name=billing": "broker-a",
    "/group?name=hidden": "",
    "/group/settings?name=billing": "",
    "/group/attributes?group=billing": "",
    "/group/lite-client?group=chat&client=nobody": "",
    "/group/lite-lag?group=chat": "",
    "/group/reset?group=billing&topic=Both&to=oldest": "broker-a",
    "/group/unsubscribe?group=billing&topic=Both": "loses its offsets",
    "/group/resend?topic=%25DLQ%25billing&broker=broker-a&queue=0&offset=0": "",
    "/groups/jobs?state=retrying": "by group",
    "/group/resend?group=billing&all=1": "after this preview",
    "/group/jobs?group=billing&state=dead": "Newest first",
    "/group/job?group=billing&id=broker-b:Both:p0.0.1.1": "",
    "/group/run?group=billing&id=broker-b:Both:p0.0.1.1": "",
    "/group/cancel?group=billing&id=broker-b:Both:p0.0.1.1": "",
    "/group/discard?group=billing&id=broker-b:d0.0": "",
    "/group/purge?group=billing&topic=Both&step=preview": "",
    "/messages?q=key": "OnlyA",
    "/messages?q=other": "In the broker groups that responded",
    "/messages?q=key&topic=OnlyB": "",
    "/message?topic=Both&broker=broker-a&queue=0&offset=0": "broker-a",
}
