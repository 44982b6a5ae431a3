"""The exception that an embedded cluster raises."""


class ClusterError(Exception):
    """An embedded cluster failed or rejected an operation.

    The error is fatal if the cluster could not start or a member failed. Otherwise, the operation
    was rejected because of the cluster's current state.
    """
