"""Tells which of Tersum's patches a job has added to the one that importing it installs."""

import tersum.torch
from tersum import _patches


def added_patches():
    planner = _patches.LOAD_PLAN
    from_import = {planner.name} if planner.listener_count == 1 else set()
    return [name for name in tersum.torch.patches() if name not in from_import]
