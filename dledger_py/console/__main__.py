"""Run the web console. The options are the same as for `dledger console`."""

import argparse

from dledger_py.client.cluster_choice import choose_cluster
from dledger_py.console import DEFAULT_PORT
from dledger_py.console.program import run
from dledger_py.readers.environment import DEFAULT_NAME_SERVERS

if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="dledger_py.console", description=__doc__)
    parser.add_argument("-n", dest="name_servers", default=DEFAULT_NAME_SERVERS)
    parser.add_argument("--listen", default=f"127.0.0.1:{DEFAULT_PORT}", metavar="[HOST:]PORT")
    parser.add_argument("--host-name", dest="host_names", action="append", default=[])
    for option in ("--tls-ca", "--certificate", "--key"):
        parser.add_argument(option, metavar="FILE")
    options = vars(parser.parse_args())
    try:  # The console never uses the credentials in a URL.
        cluster = choose_cluster(options.pop("name_servers"), tls=options.pop("tls_ca"))
    except ValueError as error:
        parser.error(str(error))
    addresses = ";".join(cluster.name_servers)
    raise SystemExit(run(name_servers=addresses, tls_ca=cluster.tls, **options))
