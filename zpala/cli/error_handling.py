"""Turns a failed or unknown command into a message and an exit status."""

import copy
import errno
import os
import traceback
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup, TyperOption

from zpala.config.validation import hint_for_option
from zpala.errors import Error, ExitCode, list_names
from zpala.system.stdio import print_error, separate_output

# A user who repeats one of these options expects that all values count. Other options are often overridden on purpose.
_NEVER_OVERRIDDEN = ("--env", "--envs", "--peers", "--seeds", "--setup", "--init-from", "--metric")


class CommandListingGroup(TyperGroup):
    """A group of commands that lists them all when the user names an unknown one.

    Typer itself only suggests a command for a misspelt name.
    """

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name = args[0]
        if name not in self.commands and not ctx.resilient_parsing:
            if name.endswith(".toml") and ctx.parent is None:
                ctx.fail(f"No such command {name!r}. Use zpala launch {name}")
            if not get_close_matches(name, self.commands):
                ctx.fail(f"No such command {name!r}. The commands are {', '.join(self.commands)}.")
        return super().resolve_command(ctx, args)


class ErrorReportingCommand(TyperCommand):
    """A command that keeps stdout for its results, and prints errors on stderr.

    An ``Error`` is printed as one paragraph. Other exceptions are printed with their traceback,
    because typer would hide some of them, such as EOFError and BrokenPipeError.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> Any:
        """Parses ``args``. If an option is unknown, the error suggests the setting that was meant.

        Typer would suggest options that only look similar.
        """
        options = {
            option for parameter in self.get_params(ctx) for option in (*parameter.opts, *parameter.secondary_opts)
        }
        if "--set" in options and not ctx.resilient_parsing:
            given = [argument.partition("=")[0] for argument in args if argument.startswith("--")]
            for option in given:
                if option in options:
                    continue
                if hint := hint_for_option(option.removeprefix("--").replace("-", "_")):
                    ctx.fail(f"No such option: {option}. {hint} Any setting can be given as --set section.field=value")
        if not ctx.resilient_parsing:
            self._check_repeated_options(ctx, args)
        return super().parse_args(ctx, args)

    def _check_repeated_options(self, ctx: Any, args: list[str]) -> None:
        """Refuses or reports an option that has several values, of which typer would keep only the last."""
        parser = self.make_parser(ctx)
        single: list[Any] = [
            copy.copy(option)
            for option in self.params
            if isinstance(option, TyperOption) and not (option.multiple or option.is_flag)
        ]
        for option in single:
            option.multiple = True
            option.add_to_parser(parser, ctx)
        given = parser.parse_args(list(args))[0]
        for option in single:
            values = given.get(option.name, [])
            if len(set(values)) < 2:
                continue
            flag = option.opts[0]
            if flag in _NEVER_OVERRIDDEN:
                is_list = flag.startswith("--env") and any("--envs" in other.opts for other in single)
                advice = f"For a study, write --envs {','.join(values)}" if is_list else "Give it once."
                ctx.fail(f"{flag} takes one value, but has {list_names(values)}. {advice}")
            report_overridden(flag, values)

    def invoke(self, ctx: typer.Context) -> Any:  # type: ignore[override]
        from zpala.system.process_count import initial_process_count
        from zpala.system.slurm_allocation import hide_job_layout
        from zpala.system.torch_env_vars import prepare_import

        separate_output()
        initial_process_count()
        # This must come first: reading the settings imports the algorithm, and with it PyTorch.
        hide_job_layout()
        prepare_import()
        os.environ.setdefault("SDL_NO_SIGNAL_HANDLERS", "1")  # Otherwise pygame ignores SIGTERM.
        try:
            return super().invoke(ctx)
        except typer.Exit, typer.Abort, typer.BadParameter:
            raise
        except Error as error:
            print_error(f"zpala: {error}")
            status = error.exit_code
        except (Exception, SystemExit) as error:
            text, status = _explain(error)
            print_error(text)
        raise typer.Exit(int(status))


def report_overridden(name: str, values: Sequence[object]) -> None:
    """Tells the user that the command line has several ``values`` for the option or setting ``name``."""
    print_error(f"zpala: {name} is given more than once, as {list_names(list(map(str, values)))}. Using {values[-1]}.")


def _explain(error: BaseException) -> tuple[str, ExitCode]:
    """Returns the message and exit status for an unexpected exception: advice if the cause is known, or a traceback."""
    if isinstance(error, PermissionError) and error.filename is not None:
        return (
            f"zpala: {error.filename}: permission denied. Ask its owner for access, or name another path.",
            ExitCode.USAGE,
        )
    # The module ``tempfile`` raises this error.
    if isinstance(error, FileNotFoundError) and "temporary directory" in str(error):
        return (
            "zpala: there is no folder for temporary files. Set the variable TMPDIR to one that you can write.",
            ExitCode.USAGE,
        )
    if isinstance(error, OSError) and error.errno == errno.EDQUOT:
        return ("zpala: your disk quota is used up. Delete some files, then repeat the command.", ExitCode.UNEXPECTED)
    if isinstance(error, OSError) and error.errno == errno.ENOSPC:
        return ("zpala: the disk is full. Free some space, then repeat the command.", ExitCode.UNEXPECTED)
    return "".join(traceback.format_exception(error)).rstrip(), ExitCode.UNEXPECTED
