"""Tells which of Tersum's patches a job has added, apart from those that any model gets."""

from tersum import _patches


def added_patches():
    """Leaves out the patch of the import, and those that only the step meter listens to."""
    usual = [_patches.LOAD_PLAN]
    if _patches.UPDATED.is_active:
        usual += _patches.UPDATED, _patches.BACKWARD, _patches.AFTER_BACKWARD, _patches.BEFORE_STEP
        usual.append(_patches.NEXT_BATCH)
    return [patch.name for patch in _patches.ALL if patch.listener_count > (patch in usual)]
