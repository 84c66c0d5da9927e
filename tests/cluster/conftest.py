import contextlib
import os
import shutil

import pytest
from namespaces import Cluster


@pytest.fixture
def cluster(tmp_path):
    if os.geteuid() != 0:
        pytest.skip("hosts in namespaces need root")
    assert shutil.which("nft"), "nftables is missing: scripts/setup.sh tests installs it"
    with contextlib.closing(Cluster(tmp_path)) as made:
        yield made
