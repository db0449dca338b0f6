"""The arguments of an Atari game, and which of ale-py's two environments supports them."""

from typing import Any, Literal

from pydantic import Field, NonNegativeInt, PositiveInt, ValidationError

from zpala.environments.name_resolution import AtariGame, atari_registration, resolve
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.wrapping.wrappers import wrapper_label
from zpala.errors import UnsupportedEnvironment, suggest_names
from zpala.settings_base import Section

# With these arguments of ale-py, reported returns would no longer be the scores of whole games.
_SETTING_INSTEAD = {
    "episodic_life": "environment.life_loss",
    "life_loss_info": "environment.life_loss",
    "terminal_on_life_loss": "environment.life_loss",
    "reward_clipping": "algorithm.clip_rewards",
}
_NINE_ACTIONS = (AtariGame("lost_luggage"), AtariGame("skiing"))


class AtariArguments(Section):
    """The arguments of ale-py's ``AtariEnv`` and ``AtariVectorEnv``, with the preprocessing of Mnih et al. 2015.

    Machado et al. 2018 (arXiv 1709.06009) compare these choices.
    """

    mode: NonNegativeInt | None = None
    difficulty: NonNegativeInt | None = None
    obs_type: Literal["rgb", "grayscale", "ram"] = "grayscale"  # Both kinds of images get the same preprocessing.
    render_mode: Literal["human", "rgb_array"] | None = None
    full_action_space: bool = False
    continuous: bool = False
    continuous_action_threshold: float = 0.5
    repeat_action_probability: float = Field(0.0, ge=0, lt=1)
    max_num_frames_per_episode: PositiveInt = 108_000
    frameskip: PositiveInt | tuple[PositiveInt, PositiveInt] = 4  # A range excludes its end.
    maxpool: bool = True
    noop_max: NonNegativeInt = 30
    use_fire_reset: bool = True
    img_height: PositiveInt = 84
    img_width: PositiveInt = 84
    grayscale: bool = True
    stack_num: PositiveInt = 4

    @property
    def frames_per_step(self) -> int:
        """The frame skip, or the mean of a random one, rounded down."""
        return self.frameskip if isinstance(self.frameskip, int) else (sum(self.frameskip) - 1) // 2


def atari_arguments(settings: EnvironmentConfig) -> AtariArguments:
    """Returns the game's registered arguments, overridden by ``environment.args``, or raises UnsupportedEnvironment."""
    for name in settings.args:
        if name in _SETTING_INSTEAD:
            raise UnsupportedEnvironment(
                f"the argument {name} would change the reported returns. Set {_SETTING_INSTEAD[name]} instead"
            )
        if name not in AtariArguments.model_fields:
            suggestion = suggest_names(name, AtariArguments.model_fields)
            raise UnsupportedEnvironment(f"Atari games have no argument {name!r}. {suggestion}")
    try:
        return AtariArguments(**{**_registered_arguments(settings.id), **settings.args})
    except ValidationError as error:
        problem = error.errors()[0]
        raise UnsupportedEnvironment(f"argument {problem['loc'][0]}={problem['input']!r}: {problem['msg']}") from None


def _registered_arguments(env_id: str) -> dict[str, Any]:
    """Returns the arguments that Gymnasium's registry has for an id. A ROM's name, such as "pong", has none."""
    registered = atari_registration(env_id)
    if registered is None:
        return {}
    arguments = {name: value for name, value in registered.kwargs.items() if name in AtariArguments.model_fields}
    if arguments.get("frameskip") == 1:  # The NoFrameskip ids leave the frame skip to the preprocessing.
        del arguments["frameskip"]
    return arguments


def atari_protocol(settings: EnvironmentConfig) -> str:
    """Describes the Atari evaluation protocol, such as "sticky actions (0.25)".

    Scores are comparable only under the same protocol.
    """
    arguments = atari_arguments(settings).model_dump(exclude_defaults=True, exclude={"render_mode"})
    probability = arguments.pop("repeat_action_probability", 0)
    parts = [f"sticky actions ({probability})" if probability else "no sticky actions"]
    parts += [f"{name}={value}" for name, value in arguments.items()]
    if settings.max_episode_steps is not None:
        parts.append(f"max_episode_steps={settings.max_episode_steps}")
    return ", ".join([*parts, *map(wrapper_label, settings.wrappers)])


def beyond_vector(settings: EnvironmentConfig) -> list[str]:
    """Returns the features that ``settings`` requests and ALE's vector environment doesn't support."""
    arguments = atari_arguments(settings)
    wishes = {
        "wrappers": bool(settings.wrappers),
        "workers": bool(settings.worker_count),
        "mode": arguments.mode is not None,
        "difficulty": arguments.difficulty is not None,
        "RAM observations": arguments.obs_type == "ram",
        "render_mode": arguments.render_mode is not None,
        "random frame skip": isinstance(arguments.frameskip, tuple),
        # ALE's vector environment would look up 18 actions among the 9 of these games, and hang.
        "continuous actions for this game": arguments.continuous and resolve(settings.id) in _NINE_ACTIONS,
    }
    return [wish for wish, is_wanted in wishes.items() if is_wanted]


def describe_atari(settings: EnvironmentConfig) -> list[str]:
    """Returns lines for the user with an Atari game's protocol, and with any reason why it is slow."""
    if not isinstance(resolve(settings.id), AtariGame):
        return []
    lines = [f"Atari protocol: {atari_protocol(settings)}"]
    if wishes := " or ".join(beyond_vector(settings)):
        lines.append(f"ALE's vector environment has no {wishes}, so Gymnasium's slower wrappers make the frames")
    return lines
