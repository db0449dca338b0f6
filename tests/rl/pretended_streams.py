"""The streams of the pretended device. They run everything at once, but notice work whose order nothing ensures.

Each stream has a vector clock: for every stream, the number of its operations that are known to be complete. The host
has one too, and passes it on to whatever it launches. An access to memory is an error unless the last write to that
memory is known to be complete, and for a write, also all reads since.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

import torch
from torch import Tensor


class Stream:
    def __init__(self, streams: Streams) -> None:
        self.clock: Counter[Stream] = Counter()
        self._streams = streams
        streams.all.append(self)

    def wait_stream(self, other: Stream) -> None:
        self.clock |= other.clock


@dataclass
class _Accesses:
    writes: dict[Stream, int] = field(default_factory=dict)
    reads: dict[Stream, int] = field(default_factory=dict)


class Streams:
    def __init__(self) -> None:
        self.all: list[Stream] = []
        self.host: Counter[Stream] = Counter()
        self._current = ContextVar("stream", default=Stream(self))  # noqa: B039 - all threads begin with it
        self._accesses: WeakKeyDictionary[torch.UntypedStorage, _Accesses] = WeakKeyDictionary()

    @property
    def current(self) -> Stream:
        return self._current.get()

    @contextmanager
    def use(self, stream: Stream) -> Iterator[None]:
        token = self._current.set(stream)
        try:
            yield
        finally:
            self._current.reset(token)

    def synchronize(self, streams: Iterable[Stream]) -> None:
        for stream in streams:
            self.host |= stream.clock

    def launch(self, read: Iterable[Tensor], written: Iterable[Tensor]) -> bool:
        """Queues work on the current stream, and returns whether it is ordered after all that it conflicts with."""
        stream = self.current
        stream.clock |= self.host
        stream.clock[stream] += 1
        conflicts: list[tuple[Stream, int]] = []
        for tensor in read:
            accesses = self._accesses.setdefault(tensor.untyped_storage(), _Accesses())
            conflicts += accesses.writes.items()
            accesses.reads[stream] = stream.clock[stream]
        for tensor in written:
            accesses = self._accesses.setdefault(tensor.untyped_storage(), _Accesses())
            conflicts += [*accesses.writes.items(), *accesses.reads.items()]
            accesses.writes[stream] = stream.clock[stream]
        return all(stream.clock[other] >= tick for other, tick in conflicts)
