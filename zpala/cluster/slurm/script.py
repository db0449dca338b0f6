"""The batch script of a node, and the client through which the job's Python calls Slurm.

That Python may run in a container, which has neither Slurm's commands nor its configuration. So the script keeps a
shell outside the container, which executes these commands. The shell is connected to the Python's stdin and stdout,
because every kind of container passes these streams through. The script forwards its signals to the Python, and waits
for it.
"""

import os
import select
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from zpala.cluster.slurm.commands import LIMIT_S, SlurmClient
from zpala.errors import ConfigError, Error, SlurmUnanswered

# A container may begin with an empty environment, so the job's Python asks the script for these variables.
JOB_VARIABLES = (
    "SLURM_JOB_ID",
    "SLURM_RESTART_COUNT",
    "SLURMD_NODENAME",
    "SLURM_CPUS_ON_NODE",
    "SLURM_MEM_PER_NODE",
    "SLURM_MEM_PER_CPU",
    "CUDA_VISIBLE_DEVICES",
)
_SEPARATOR = "\x1f"
_NO_ANSWER = "none"  # It replaces the exit status of a command that has not ended in time.
_YEAR_S = 365 * 86_400
# Each start of the script puts these words into the job's output, in the format of log.txt.
PREPARES = "prepares its Python"
ANNOUNCEMENT = f"TZ=UTC printf '%(%FT%T)T.000Z INFO [script] job %s {PREPARES}\\n' -1 \"$SLURM_JOB_ID\""


def _slurm_defaults() -> str:
    """Returns a shell line that puts Slurm's commands on PATH, and unsets variables that would change their behaviour.

    The user's ``--setup`` may have changed both. The job's Python process must not inherit this line's changes.
    """
    folder = shlex.quote(os.path.dirname(shutil.which("squeue") or "/usr/bin/squeue"))
    variables = 'SLURM_CLUSTERS SLURM_TIME_FORMAT "${!SQUEUE_@}" "${!SCANCEL_@}"'
    return f"PATH=$PATH:{folder}:/usr/bin:/bin; unset {variables}"


def server_lines() -> str:
    """Returns the batch script's lines that start a bash coprocess, which runs Slurm's commands outside any container.

    A request is a line with the words of a command, each after a separator. A reply is "STATUS OUTPUT", terminated by a
    zero byte. ``read`` has an explicit timeout, because it would otherwise use the cluster's TMOUT. The program
    ``timeout`` is not used, because the commands must survive the SIGTERM that follows a requeue.
    """
    return rf"""set +eu +o posix; trap - ERR EXIT  # A set-up may have changed these.
# This shell calls Slurm for zpala, which may run in a container.
coproc zpala_server {{
    trap '' INT TERM USR1 HUP
    {_slurm_defaults()}
    while IFS=$'\037' read -r -t {_YEAR_S} -a words; do
        case ${{words[0]}}:${{words[1]}} in
            :squeue | :scontrol | :scancel | :printenv)
                IFS= read -r -d '' -t {LIMIT_S:g} answer < <(
                    output=$("${{words[@]:1}}" 2>&1 </dev/null); printf '%s %s\0' $? "$output"
                ) || answer={_NO_ANSWER}
                printf '%s\0' "$answer" ;;
            *) echo "${{words[*]}}" >&2 ;;
        esac
    done
}}
disown"""


def program_lines(command: Sequence[str]) -> str:
    """Returns the batch script's lines that run ``command``, the job's Python supervisor. They follow ``server_lines``.

    Slurm sends SIGTERM to all processes of a job, also to the one that mounts Apptainer's image. The supervisor may
    then die of SIGBUS before it has requeued the job, so the script itself requeues after a preemption. It doesn't
    requeue at a time limit, because only the supervisor counts the node's starts without progress.

    Without ``trap -``, the supervisor would start with SIGINT ignored. The script polls, because bash loses the exit
    status if a signal interrupts ``wait`` just as the supervisor ends.
    """
    return rf"""{{
    (trap - INT QUIT; exec {shlex.join(command)}) <&0 &
}} <&"${{zpala_server[0]}}" >&"${{zpala_server[1]}}"
python=$!
{_slurm_defaults()}
for signal in INT TERM USR1 HUP; do trap "kill -$signal $python 2>/dev/null" $signal; done
while kill -0 $python; do sleep 1; done 2>/dev/null
trap '' INT TERM USR1 HUP
wait $python; status=$?
# If a preemption has killed the Python, the job still comes back.
if ((status > 128)) && [[ $(squeue -h -t all -j "$SLURM_JOB_ID" -O PreemptTime) == *[0-9]T[0-9][0-9]:* ]]; then
    scontrol requeue "$SLURM_JOB_ID"
fi
(exit $status)  # Without the parentheses, a login shell would run ~/.bash_logout."""


def python_command(python: str) -> list[str]:
    """Returns the words of ``--python``, which is the path of a program, or a command with arguments."""
    words = [python]
    if not os.path.exists(os.path.expanduser(python)):
        with suppress(ValueError):  # The error will say that there is no such program.
            words = shlex.split(python) or words
    return [os.path.expanduser(word) for word in words]


def shell_line(setup: str | None) -> str:
    return "#!/bin/bash -l" if setup else "#!/bin/bash"  # The command "module" may exist only in a login shell.


def fixed_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment variables of ``--export`` that are set again after the ``--setup`` command has run.

    Names that end in PATH are left out, because ``module load`` must be able to extend them.
    """
    return {name: value for name, value in variables.items() if not name.endswith("PATH")}


def preparation_lines(variables: Mapping[str, str], setup: str | None) -> list[str]:
    """Returns the batch script's lines that export the ``variables`` of ``--export``, and run the ``setup`` command.

    The script sets the variables itself, so that no option of sbatch can filter them out.
    """
    lines = _export_lines(variables)
    if setup:
        lines += [f"{{ {setup}\n}} </dev/null || exit", *_export_lines(fixed_variables(variables))]
    return lines


def _export_lines(variables: Mapping[str, str]) -> list[str]:
    return [f"export {name}={shlex.quote(value)}" for name, value in variables.items()]


class BatchScriptSlurmClient(SlurmClient):
    """Runs Slurm's commands by sending them to the job's batch script, because this process may be in a container."""

    def __init__(self) -> None:
        super().__init__()
        self._received = b""
        self._unanswered = 0

    def import_variables(self, names: Iterable[str]) -> None:
        """Copies the environment variables ``names`` from the batch script, since a container may have replaced them.

        Raises ConfigError if this process has no connection to the script.
        """
        for name in names:
            if (result := self._execute(["printenv", name])).returncode == 0:
                os.environ[name] = result.stdout

    def _execute(self, command: Sequence[str]) -> subprocess.CompletedProcess[str]:
        try:
            os.write(1, os.fsencode(f"{_SEPARATOR}{_SEPARATOR.join(command)}\n"))
            self._unanswered += 1
            status, _, output = self._last_answer().partition(" ")
        except OSError, EOFError:
            raise ConfigError(
                "the command of --python doesn't pass on stdin and stdout, through which the job calls Slurm. "
                "With podman or docker, add -i."
            ) from None
        if status == _NO_ANSWER:
            raise SlurmUnanswered(f"{command[0]} has not answered within {LIMIT_S:g} s.")
        if not status.isdecimal():
            raise Error(f"the batch script has given an invalid answer to {command[0]}.")
        return subprocess.CompletedProcess(command, int(status), output, output)

    def _last_answer(self) -> str:
        """Waits for the answer to the newest request, and drops late answers to earlier ones."""
        deadline = time.monotonic() + 2 * LIMIT_S
        while self._received.count(b"\0") < self._unanswered:
            if not select.select([0], [], [], max(0.0, deadline - time.monotonic()))[0]:
                return _NO_ANSWER
            if not (data := os.read(0, 1 << 16)):
                raise EOFError
            self._received += data
        answer = self._received.split(b"\0")[self._unanswered - 1]
        self._received = b""
        self._unanswered = 0
        return os.fsdecode(answer)
