"""Processes that all tests of one file share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.end_to_end.processes import Processes


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    """For processes that several tests look at."""
    with closing(Processes(tmp_path_factory.mktemp("shared"))) as made:
        yield made
