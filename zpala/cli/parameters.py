"""The arguments and options that commands in several files share."""

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from zpala.system.paths import user_path

path_argument = partial(typer.Argument, parser=user_path)
path_option = partial(typer.Option, parser=user_path)

RunFile = Annotated[Path | None, path_argument(metavar="RUN.toml", help="Run file (TOML) with settings.")]
Trust = Annotated[
    bool,
    typer.Option(
        "--trust", help="Execute the code that the run names, even if you have not trained it on this machine."
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
