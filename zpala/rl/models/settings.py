"""The settings of the network."""

import difflib
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field, field_validator

from zpala.settings_base import Section
from zpala.system.user_code.file_importer import absolute_file
from zpala.system.user_code.references import CodeReference

# The names of the built-in networks, which ``trunks.py`` defines.
NETWORK_NAMES = ("auto", "mlp", "nature_cnn", "nips_cnn", "small_cnn", "plain_cnn", "impala_resnet")


def _split_names(value: Any) -> Any:
    """Splits ``"trunk,value"`` or ``["trunk,value"]`` into ``["trunk", "value"]``."""
    texts = [value] if isinstance(value, str) else value
    if not isinstance(texts, list | tuple) or not all(isinstance(text, str) for text in texts):
        return value
    return [name for text in texts for name in text.replace(",", " ").split()]


# Names of a network's parameters or submodules, which may have wildcards: "trunk", "*.bias".
Patterns = Annotated[tuple[str, ...], BeforeValidator(_split_names)]


class NetworkConfig(Section):
    """The section ``[network]``: the architecture of the neural network."""

    name: str = Field(
        "auto",
        description="auto (nature_cnn for images, mlp for vectors), mlp, nature_cnn, nips_cnn, "
        "small_cnn, plain_cnn, impala_resnet, or your own: path/to/mine.py:Class or module:Class.",
    )
    args: dict[str, Any] = Field(
        default_factory=dict, description="Arguments of your own network; --network-arg key=value sets one."
    )
    separate_critic: bool | Literal["auto"] = Field(
        "auto", description="Use separate network trunks for policy and value. auto: only for the mlp without an LSTM."
    )
    lstm_size: int = Field(
        0,
        ge=0,
        description="Number of units of an LSTM between trunk and heads. Its state resets with "
        "each episode. 0: no LSTM.",
    )
    normalize_observations: bool = Field(
        False,
        description="Normalise vectors with running statistics, which the nodes share. "
        "If the observation is one image, subtract each pixel's mean.",
    )
    squash_actions: bool = Field(
        False, description="Box actions: use a tanh-squashed Gaussian instead of clipping a Gaussian; sac always does."
    )
    log_std_init: float = Field(
        0.0,
        ge=-20,
        le=2,
        description="Box actions with a2c and ppo: initial logarithm of the standard deviation. If the middle of an "
        "action's bounds is not 0, the deviation is relative to half of their distance.",
    )
    state_dependent_std: bool = Field(
        False, description="Box actions: the standard deviation depends on the observation; in sac, it always does."
    )
    dueling: bool = Field(False, description="Q-learning: dueling network (state value plus advantages).")
    critic_layer_norm: bool = Field(
        False, description="sac: layer normalisation in the hidden layers of the critics, as in DroQ."
    )
    hidden_sizes: tuple[Annotated[int, Field(ge=1)], ...] = Field(
        (64, 64), min_length=1, description="Widths of the hidden layers of the mlp."
    )
    activation: Literal["tanh", "relu"] = Field("tanh", description="Activation function of the mlp.")
    freeze: Patterns = Field(
        (),
        description="Parts of the network that training doesn't change, such as trunk or *.bias. "
        "The part inputs.normalizer holds the statistics of observations.",
    )

    @field_validator("name")
    @classmethod
    def _check_name(cls, name: str) -> str:
        """Accepts a built-in network or ``file_or_module:Class``, and makes a path absolute."""
        if name in NETWORK_NAMES:
            return name
        reference = CodeReference.parse(name)
        if reference.place and reference.attribute.isidentifier() and not reference.arguments:
            return absolute_file(name)
        if name.endswith(".py"):
            similar = [f"{name}:Class"]
        else:
            similar = difflib.get_close_matches(name.lower(), NETWORK_NAMES, n=1, cutoff=0.5)
        hint = f' (did you mean "{similar[0]}"?)' if similar else ""
        raise ValueError(f"expected {', '.join(NETWORK_NAMES)}, path/to/mine.py:Class or module:Class{hint}")
