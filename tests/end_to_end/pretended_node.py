"""The command ``zpala`` with a pretended CUDA device. Child processes don't have it, so ``launch`` can't use it."""

import gc

import pytest

from tests.rl.pretended_cuda import install
from zpala.cli.commands import main

if __name__ == "__main__":
    cuda = install(pytest.MonkeyPatch())
    gc.freeze()  # Each recording collects garbage, which would visit all objects of PyTorch.
    try:
        with cuda:
            main()
    finally:
        print(f"the pretended device has replayed {cuda.replays} graphs", flush=True)
