"""Gives tests and benchmarks ports that no other test, and no ``zpala launch``, will choose."""

from contextlib import ExitStack

from zpala.transport.rank_claim import reserved_ports

RESERVATIONS = ExitStack()  # conftest.py ends them after each test.


def free_ports(count: int) -> list[int]:
    return RESERVATIONS.enter_context(reserved_ports(count))
