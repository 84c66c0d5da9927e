"""An error keeps its code when it becomes one of torch.distributed."""

import pytest
import tersum
import torch.distributed as dist
from tersum.torch._errors import translated


@pytest.mark.parametrize("code", ["InvalidArgument", "Mismatch"])
def test_an_error_that_python_has_raised_keeps_its_code(code):
    with pytest.raises(dist.DistBackendError) as caught, translated():
        raise getattr(tersum, code)("The reason.")
    assert caught.value.code == code
