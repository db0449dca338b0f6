"""The entry point of the command ``zpala`` and of ``python -m zpala``."""

import sys
from typing import NoReturn

from zpala.cli.commands import main
from zpala.system.command_start import mark_command_start
from zpala.system.stdio import end_process


def run() -> NoReturn:
    """Runs the command line, and ends the process."""
    mark_command_start()
    # These commands create environment instances in this process. The instances' subprocesses must not
    # outlive this process.
    if sys.argv[1:2] in (["node"], ["eval"], ["video"]):
        from zpala.system.child_process import end_programs_with_this_process

        end_programs_with_this_process()
    try:
        main()
    except SystemExit as exit_request:
        if "torch" not in sys.modules or not isinstance(exit_request.code, int):
            raise
        end_process(exit_request.code)


if __name__ == "__main__":
    run()
