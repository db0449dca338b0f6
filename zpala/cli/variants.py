"""Parses the option ``--variant NAME='OPTIONS'`` of ``zpala launch``."""

import shlex
from collections.abc import Sequence
from typing import Annotated

import typer

from zpala.cli.generated_options import with_settings
from zpala.config.study import BASELINE
from zpala.config.validation import hint_for_option
from zpala.errors import ConfigError


def parse_variants(texts: Sequence[str]) -> dict[str, dict[str, object]]:
    """Returns the settings of each variant by dotted name, and its "nodes" if it has -n."""
    variants: dict[str, dict[str, object]] = {}
    for text in texts:
        name, separator, options = text.partition("=")
        # Otherwise a name such as "ppo" would label runs that have the baseline's settings.
        if not separator and name != BASELINE:
            raise ConfigError(
                f"--variant {text}: it has no options, which only suits the name {BASELINE}. "
                "Write NAME='OPTIONS', such as --variant ppo='--algorithm ppo --lr 3e-4'."
            )
        if name in variants:
            raise ConfigError(f"--variant {name} is given twice. Give each variant its own name.")
        try:
            variants[name] = _parse_options(shlex.split(options))
        except (ValueError, typer.TyperException) as error:
            reason = error.format_message() if isinstance(error, typer.TyperException) else str(error)
            unknown = getattr(error, "option_name", "")
            if hint := hint_for_option(unknown.removeprefix("--").replace("-", "_")):
                reason = f"no such option: {unknown}. {hint}"
            raise ConfigError(
                f"--variant {name}: {reason.rstrip('.')}. "
                "Write the options of settings, such as --variant NAME='--preset pala --set algorithm.gamma=0.9 -n 2'."
            ) from None
    return variants


def _parse_options(arguments: list[str]) -> dict[str, object]:
    values: dict[str, object] = {}
    parser = typer.Typer(add_completion=False)

    @parser.command(add_help_option=False)
    @with_settings()
    def collect(
        nodes: Annotated[int | None, typer.Option("--nodes", "-n")] = None, *, overrides: dict[str, object]
    ) -> None:
        values.update(overrides, nodes=nodes)

    typer.main.get_command(parser).main(arguments, "--variant", standalone_mode=False)
    return values
