"""Creates topics for tests whose subject is a single queue, or the order within a broker group."""

from dledger_py.admin import Admin
from tests.polling import PATIENCE_S


async def first_group(admin):
    """Return the address of the broker group whose name sorts first."""
    return (await admin.masters(None, None))[0]


async def create_in_one_group(name_server, topic, queues=1, attributes=""):
    """Create a topic in only the first broker group, however many the cluster has."""
    admin = Admin(name_server, PATIENCE_S)
    await admin.update_topic(
        topic,
        broker_address=await first_group(admin),
        read_queues=queues,
        write_queues=queues,
        attributes=attributes,
    )
