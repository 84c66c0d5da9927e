import contextlib
import os
import shutil

import pytest
from namespaces import Cluster
from ssh_site import Site


@pytest.fixture
def cluster(tmp_path):
    if os.geteuid() != 0:
        pytest.skip("hosts in namespaces need root")
    assert shutil.which("nft"), "nftables is missing: scripts/setup.sh tests installs it"
    with contextlib.closing(Cluster(tmp_path)) as made:
        yield made


@pytest.fixture
def site(cluster):
    assert os.path.exists("/usr/sbin/sshd"), "sshd is missing: scripts/setup.sh tests installs it"
    return Site(cluster)
