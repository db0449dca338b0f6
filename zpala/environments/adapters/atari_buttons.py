"""The buttons that the actions of an Atari game press. Games with equally many actions often have other buttons."""

from ale_py import ALEInterface, LoggerMode, roms

from zpala.environments.name_resolution import AtariGame, is_atari, is_atari_or_variant, resolve


def changed_buttons(before: str, now: str, actions: int) -> list[tuple[str, str]]:
    """Returns the old and the new button of each action if any differs between two environment ids, or else [].

    ``actions`` is the number of actions in both. If it isn't that of the games' minimal action sets, then they have the
    full action space, which is equal in all games, or actions that a wrapper defines.
    """
    if not (is_atari(before) and is_atari_or_variant(now)) or resolve(before) == resolve(now):
        return []
    old = _minimal_buttons(before)
    new = _minimal_buttons(now)
    if old == new or not len(old) == len(new) == actions:
        return []
    return list(zip(old, new, strict=True))


def describe_buttons(changes: list[tuple[str, str]]) -> str:
    """Returns the result of ``changed_buttons`` as a list such as "RIGHT -> UP, LEFT -> RIGHT"."""
    return ", ".join(f"{old} -> {new}" for old, new in changes if old != new)


def _minimal_buttons(env_id: str) -> list[str]:
    game = resolve(env_id)
    if not (isinstance(game, AtariGame) and game.is_playable):
        return []
    ALEInterface.setLoggerMode(LoggerMode.Error)  # Otherwise it prints a banner.
    emulator = ALEInterface()
    emulator.loadROM(str(roms.get_rom_path(game.rom)))
    return [action.name for action in emulator.getMinimalActionSet()]
