"""Sends zpala's log messages to a node's handlers, however the user's code configures ``logging``.

``logging.config.dictConfig`` disables all existing loggers by default, and ``logging.disable``
silences the whole process. Outside of a node, zpala is a library and obeys such settings.
"""

import logging
from enum import StrEnum


class Topic(StrEnum):
    """A kind of INFO message that ``zpala launch`` shows. Log it with ``extra={"topic": ...}``."""

    PLAN = "plan"
    WAIT = "wait"


# The ``extra`` of an INFO message about a node's start by which few users decide anything. Until the node's first line
# of progress, such a message goes only to log.txt.
DETAIL = {"is_detail": True}

_LOGGER = logging.getLogger("zpala")
_handlers: tuple[logging.Handler, ...] = ()  # the handlers of the running node


def set_handlers(*handlers: logging.Handler) -> None:
    """Sends zpala's messages from INFO upwards to ``handlers``. Without handlers, they go to the root logger again."""
    global _handlers
    before = _handlers
    _handlers = handlers
    restore_loggers()
    for handler in before:
        if handler not in handlers:
            _LOGGER.removeHandler(handler)
    if not handlers:
        _LOGGER.setLevel(logging.NOTSET)
        _LOGGER.propagate = True


def restore_loggers() -> None:
    """Enables a node's loggers and handlers again after the user's code has configured logging."""
    if not _handlers:
        return
    if silenced_level := logging.root.manager.disable:
        logging.disable(logging.NOTSET)
        # The user's libraries must stay as quiet as the user wanted.
        logging.root.setLevel(max(logging.root.level, silenced_level + 1))
    for name, logger in logging.root.manager.loggerDict.copy().items():
        if name.startswith("zpala.") and isinstance(logger, logging.Logger):
            _enable(logger, logging.NOTSET, propagate=True)
    _enable(_LOGGER, logging.INFO, propagate=False)
    for handler in _handlers:
        # ``dictConfig`` also closes handlers, but a ``FileHandler`` opens its file again.
        _LOGGER.addHandler(handler)


def _enable(logger: logging.Logger, level: int, *, propagate: bool) -> None:
    logger.disabled = False
    logger.propagate = propagate
    if logger.level != level:  # ``setLevel`` clears the caches of all loggers
        logger.setLevel(level)
