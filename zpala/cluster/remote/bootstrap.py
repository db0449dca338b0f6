"""The program that the helper starts: it runs the preflight check, waits, and then becomes ``zpala node``.

Only importing the user's code and creating the environment shows whether a machine can train. That takes as long as the
start of a node, so the check runs in the node's own process, and the node reuses the result. The program writes a line
to stdout when the check has passed, and continues after it has read a line from stdin.
"""

import logging
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from zpala.cluster.remote import messages
from zpala.config.precedence import load_config
from zpala.errors import ConfigError, Error
from zpala.runs.directory import ResumeMode
from zpala.runs.log_file import LogLine, format_log_line
from zpala.runs.manifest import Manifest, make_manifest, parse_manifest
from zpala.system.child_process import end_programs_with_this_process, run_in_this_process
from zpala.system.logging_setup import Topic
from zpala.system.output_rate_limit import limit_output
from zpala.system.signals import end_on_signals
from zpala.system.stdio import STDERR, STDOUT, end_process, print_error
from zpala.system.torch_env_vars import prepare_import
from zpala.system.user_code.pickled_objects import add_pickles
from zpala.system.wait_notices import printers
from zpala.transport.peers_option import read_hosts


def check(folder: Path, name: str) -> None:
    """Runs the preflight check of the node ``name`` on its uploaded files in ``folder``, and raises any error."""
    file = folder / messages.MANIFEST
    shipped = parse_manifest(file.read_text(encoding="utf-8"), file)
    from zpala.node.callbacks import find_callback
    from zpala.node.setup.build import check_parts
    from zpala.node.setup.preflight import check_environment, inherited_preflights
    from zpala.node.start import check_wandb

    add_pickles(shipped.pickles())
    config = load_config(folder / messages.CONFIG, {}, is_stored=True)
    check_wandb(config)
    _, hosts = read_hosts(folder / messages.HOSTS)
    host = next(host for host in hosts if host.name == name)
    preflight = check_environment(config, host.rank, ResumeMode.AUTO, num_envs=host.num_envs, keep=True)
    check_parts(config, preflight.spec)
    for callback in config.run.callbacks:
        find_callback(callback)
    _refuse_other_code(shipped, make_manifest(config, preflight.spec))
    inherited_preflights.append(preflight)


def _refuse_other_code(shipped: Manifest, here: Manifest) -> None:
    """Raises ConfigError if a source file imported on this machine (``here``) differs from the uploaded one.

    That happens if the code imports from an absolute path, where this machine has an older copy.
    """
    for name, file in here.sources.items():
        if name in shipped.sources and file.text != shipped.sources[name].text:
            raise ConfigError(
                f"the run imports this machine's own {file.path}, which differs from the shipped "
                "file. Let your code find it by a path relative to __file__, or update it there."
            )


def _print_notice(text: str) -> None:
    """Prints the notice of a long wait with its topic, by which the launcher tells it from the simulator's output."""
    print_error(format_log_line(LogLine(logging.INFO, text, Topic.WAIT)))


def main(arguments: list[str]) -> None:
    """Runs the preflight check, waits for a go-ahead line on stdin, and then runs ``zpala <arguments>``.

    If stdin closes before that line arrives, the process kills its own process group.
    """
    end_on_signals()
    printers.append(_print_notice)
    end_programs_with_this_process()
    prepare_import()
    os.environ.setdefault("SDL_NO_SIGNAL_HANDLERS", "1")  # pygame would ignore SIGTERM
    from_helper = os.dup(0)
    to_helper = os.dup(STDOUT)
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    os.dup2(STDERR, STDOUT)
    folder = Path(arguments[arguments.index("--peers") + 1]).parent
    try:
        check(folder, arguments[arguments.index("--name") + 1])
    except Error as error:
        print_error(str(error))
        end_process(error.exit_code)
    with suppress(BrokenPipeError):  # the helper may have released this node and ended
        os.write(to_helper, b"\n")
    if not os.read(from_helper, 1):
        os.killpg(0, signal.SIGKILL)  # This kills the parent shell too, so no exit status is recorded.
    os.close(from_helper)
    os.close(to_helper)
    sys.stdout.flush()
    os.dup2(null, STDOUT)  # the launcher reads the rows from metrics.jsonl
    limit_output(folder / messages.OUTPUT, lambda: None)  # The helper limits it only while a launcher watches.
    run_in_this_process(arguments)


if __name__ == "__main__":
    main(sys.argv[2:])  # the first is the word zpala, so that ps shows "zpala node"
