import pytest


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    """Run the control plane that all checks share. Each check has its own Kubernetes namespace."""
    from tests.kubernetes.control_plane import open_control_plane
    from tests.kubernetes.sandbox import set_up_node

    set_up_node()
    with open_control_plane(tmp_path_factory.mktemp("control-plane")) as control_plane:
        yield control_plane
