"""The exception that an embedded cluster raises."""


class ClusterError(Exception):
    """An embedded cluster failed or rejected an operation.

    The error is fatal if the cluster could not start or a member failed. Otherwise, the operation
    is not possible in the cluster's current state, and was refused.
    """
