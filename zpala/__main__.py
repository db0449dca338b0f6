"""``python -m zpala`` is the command ``zpala``."""

from __future__ import annotations

import sys
from typing import NoReturn

from zpala.cli.commands import main
from zpala.system.stdio import end_process


def run() -> NoReturn:
    """Runs the command line, and ends the process."""
    # these commands run simulators in their own process
    if sys.argv[1:2] in (["node"], ["eval"], ["video"]):
        from zpala.system.child_process import end_programs_with_this_process

        end_programs_with_this_process()
    try:
        main()
    except SystemExit as end:
        if "torch" not in sys.modules or not isinstance(end.code, int):
            raise
        end_process(end.code)


if __name__ == "__main__":
    run()
