"""Makes `import horovod` load tersum.horovod, which takes this module's place."""

import sys

import tersum.horovod
from tersum.horovod import _alias

_alias.refuse_real_horovod()
sys.modules[__name__] = tersum.horovod
_alias.install()
