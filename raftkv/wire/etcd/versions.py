"""The version of etcd that raftkv reports: the newest whose API it has.

Clients use this version to decide which requests they can send. Recent clients may refuse a server that is too old.
"""

from typing import Final

SERVER_VERSION: Final = "3.7.1"
CLUSTER_VERSION: Final = "3.7.0"
CLUSTER_MINOR_VERSION: Final = CLUSTER_VERSION.rpartition(".")[0]
STORAGE_VERSION: Final = "3.7.0"
NOT_DECIDED: Final = "not_decided"  # This is reported as the cluster version until the cluster has been created.
GATEWAY_PREFIXES: Final = ("/v3/", "/v3beta/", "/v3alpha/")  # the paths of the JSON gateway, by version of the API


def version_document(*, is_founded: bool, own_version: str) -> dict[str, str]:
    """The JSON of GET /version."""
    return {
        "etcdserver": SERVER_VERSION,
        "etcdcluster": CLUSTER_VERSION if is_founded else NOT_DECIDED,
        "storage": STORAGE_VERSION,
        "raftkv": own_version,
    }
