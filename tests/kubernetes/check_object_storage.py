"""Checks that a broker archives to a bucket with each source of credentials."""

import pytest

from tests.kubernetes.control_plane import POLLING
from tests.kubernetes.kubelet import open_kubelet
from tests.kubernetes.operations import as_server, health, wait_rolled_out
from tests.kubernetes.s3_mock import AUDIENCE, BUCKET, open_s3_mock
from tests.polling import block_until

SEGMENT_BYTES = 128 * 1024
FIRST = "the first order"


def keys_in_the_environment(s3):
    secret = {"AWS_ACCESS_KEY_ID": s3.key_id, "SECRET": s3.secret}
    source = {"secretKeyRef": {"name": "bucket", "key": "SECRET"}}
    values = {
        "extraEnvFrom": [{"secretRef": {"name": "bucket"}}],
        "extraEnv": [{"name": "AWS_SECRET_ACCESS_KEY", "valueFrom": source}],
    }
    return secret, {}, values


def keys_in_a_file(s3):
    secret = {"keys": f"aws_access_key_id = {s3.key_id}\naws_secret_access_key = {s3.secret}\n"}
    return secret, {"credentials_file": "/run/bucket/keys"}, {}


def web_identity(s3):
    """Add the volume and the variables that the webhook of Amazon EKS would add."""
    variables = {
        "AWS_ROLE_ARN": "arn:aws:iam::111122223333:role/archive",
        "AWS_WEB_IDENTITY_TOKEN_FILE": "/run/identity/token",
        # Whichever source of credentials the library chooses, it contacts only the mock.
        "AWS_ENDPOINT_URL_STS": s3.url,
        "AWS_METADATA_ENDPOINT": s3.url,
    }
    token = {"serviceAccountToken": {"audience": AUDIENCE, "path": "token"}}
    values = {
        "serviceAccount": {
            "create": True,
            "annotations": {"eks.amazonaws.com/role-arn": variables["AWS_ROLE_ARN"]},
        },
        "extraEnv": [{"name": name, "value": value} for name, value in variables.items()],
        "extraVolumes": [{"name": "identity", "projected": {"sources": [token]}}],
        "extraVolumeMounts": [{"name": "identity", "mountPath": "/run/identity"}],
    }
    return {}, {"instance_credentials": True}, values


def install(cluster, namespace, s3, source):
    """Install one broker with a small log, without running it. Return the values."""
    secret, archive, broker = source(s3)
    cluster.create_namespace(namespace)
    cluster.create_secret(namespace, "bucket", secret | {"ca.crt": s3.ca})
    broker.setdefault("extraVolumes", []).append({"name": "s3", "secret": {"secretName": "bucket"}})
    broker.setdefault("extraVolumeMounts", []).append({"name": "s3", "mountPath": "/run/bucket"})
    broker["settings"] = {
        "archive": archive
        | {"bucket": BUCKET, "endpoint": s3.url, "ca_file": "/run/bucket/ca.crt"},
        "retention_bytes": 2 * SEGMENT_BYTES,
        "keep_unfinished": False,
        "ledger": {"segment_size_bytes": SEGMENT_BYTES},
    }
    values = {
        "groups": [{"name": "broker-a", "members": 1}],
        "namesrv": {"replicas": 1},
        "broker": broker,
    }
    cluster.helm("install", namespace, values)
    # Without its variables, the broker would look for the platform's real services.
    pod = block_until(
        lambda: cluster.items(namespace, "pods").get("broker-0"), "a pod exists", **POLLING
    )
    assert broker.get("extraEnv", []) == pod["spec"]["containers"][0]["env"][1:]
    return values


@pytest.mark.parametrize("source", [keys_in_the_environment, keys_in_a_file, web_identity])
def test_a_broker_archives_to_a_bucket(cluster, tmp_path, source):
    namespace = source.__name__.replace("_", "-")
    orders = ("-n", f"namesrv-0.namesrvs.{namespace}.svc:9876", "Orders")
    with open_s3_mock(cluster) as s3:
        values = install(cluster, namespace, s3, source)
        with open_kubelet(cluster, namespace, tmp_path) as kubelet:
            wait_rolled_out(kubelet, "broker", "namesrv")
            health(kubelet)
            topic = (*orders[:2], "-tOrders", "-cDefaultCluster", "--retention=forever")
            as_server(kubelet, "admin", "updateTopic", *topic)
            as_server(kubelet, "send", *orders, FIRST)

            fill = f"seq -f %01000.0f {6 * SEGMENT_BYTES // 1000} | dledger send --lines $*"
            kubelet.pods["broker-0"].sandbox.run("sh", "-c", fill, "sh", *orders)

            block_until(
                lambda: any(FIRST.encode() in chunk for chunk in s3.objects.copy().values()),
                "the first message is in the bucket",
            )
            assert FIRST in as_server(kubelet, "consume", *orders, "--from=first", "--stored")
            cluster.helm("upgrade", namespace, values)  # The health check needs no credentials.

    accounts = {f"system:serviceaccount:{namespace}:broker"} if source is web_identity else set()
    assert accounts == s3.identities
    assert s3.secret not in kubelet.pods["broker-0"].log.read_text()
