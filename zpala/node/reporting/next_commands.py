"""The commands that ``zpala node`` and ``zpala launch`` suggest in their last lines."""

import shlex
import shutil
import sys
from pathlib import Path

from zpala.config.sections import Config
from zpala.runs.checkpoints import BEST


def describe_next_commands(zpala: str, config: Config, run: Path, *, has_best: bool) -> list[str]:
    """Returns lines with the commands that show the result of a finished run. ``zpala`` is the executable."""
    model = shlex.quote(str(run / BEST if has_best else run))
    lines = [f"next: {zpala} eval {model}"]
    if config.environment.controller is not None:
        lines.append(f"picture: {zpala} plot {model} --episode")
    return lines


def zpala_executable() -> str:
    """Returns how the user can call zpala: "zpala", or the script's path if it is not in PATH."""
    script = Path(sys.executable).with_name("zpala")
    if shutil.which("zpala") or not script.exists():
        return "zpala"
    if script.is_relative_to(Path.cwd()):
        script = script.relative_to(Path.cwd())
    return shlex.quote(str(script))
