"""Loads CUDA's libraries in the background. Each takes up to a second, on its first use."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import torch


@contextmanager
def loading_libraries(device: torch.device) -> Iterator[None]:
    """Loads cuDNN, cuBLAS and cuSOLVER during the block, if ``device`` is a GPU.

    ale-py holds the GIL for seconds while it creates its games. So each library gets a thread that makes a single call,
    which needs the GIL only to begin.
    """
    if device.type != "cuda":
        yield
        return
    images = torch.ones(8, 8, 8, 8, dtype=torch.float32, device=device)
    matrix = images.view(64, 64)
    calls: list[Callable[[], object]] = [
        lambda: torch.conv2d(images, images),
        lambda: torch.addmm(matrix[0], matrix, matrix),
        lambda: torch.linalg.qr(matrix),
    ]
    with ThreadPoolExecutor(len(calls), "cuda library", torch.cuda.set_device, (images.device,)) as threads:
        for call in calls:
            threads.submit(call)  # Any error will occur again where it matters.
        yield
