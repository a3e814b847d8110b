"""Follow a guide as its reader would: run its commands, and compare their output with the page.

Every ``console`` block runs, in order. ``$`` is the prompt of the reader's machine, and ``laptop$`` that of another.
``...`` stands for lines that the guide leaves out, and ``^C`` interrupts the command that was left running. A command
must exit with 0, unless its comment names another code. Another block is saved if the paragraph before it says
"as `FILE`".
"""

import os
import re
import shlex
import signal
import subprocess
import textwrap

from meshnet.lab.testbed.network import Network
from tests.netns.rigging.commands import MESHNET, ROOT
from tests.netns.rigging.home import ISP, Home
from tests.netns.rigging.pages import page
from tests.running import background, run_command, stop_process
from tests.waiting import wait_until

FENCE = re.compile(r"(?ms)^( *)```(\w*)\n(.*?)^\1```$")
PROMPT = re.compile(r"(?m)^(?:(\w*)\$ (.*)|\^C)\n")
PASSAGE = re.compile(r"(?m)^(?=\d+\. )|(?<=\n\n)(?=\S)")
STEP_NUMBER = re.compile(r"^\d+\. ")
COMMAND_IN_TEXT = re.compile(r"(sudo|ssh -N|docker|meshnet \w+) [^…]+")
FILE_NAME = re.compile(r"\bas\s+`(\S+\.(?:yaml|cfg|json))`")
KEEPS_RUNNING = re.compile(r"meshnet (up|sidecar|unwrap) (?!.*--print)")
REPORTS_STATE = re.compile(r"meshnet status|journalctl")
SYNTHETIC_ADDRESS = r"\b198\.1[89]\.\d+\.\d+"
VARYING_NUMBER = re.compile(
    rf"\b\d+(?= changes| of \d+ probes| probes)|(?<=pid )\d+|\b6[1-4]\d{{3}}\b|{SYNTHETIC_ADDRESS}"
)
UNIT_FILE = "/etc/systemd/system/meshnet.service"
WITH_SIGINT = "env --default-signal=INT"  # a background job inherits "ignore"
SUDO = """#!/bin/sh
if [ "$1" = -u ]; then user=$2; shift 2; exec setpriv --reuid "$user" --regid "$user" --clear-groups "$@"; fi
exec "$@"
"""
PRIVATE_FILES = f"""
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/bin /run/home /run/upper /run/work
mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc
cd /etc
rm -rf hosts resolv.conf nsswitch.conf meshnet {UNIT_FILE}
mkdir -p systemd/system
echo 'nameserver {ISP[4]}' > resolv.conf
printf 'passwd: files\\ngroup: files\\nhosts: files dns\\n' > nsswitch.conf
echo 'alice:x:4242:4242::/:/bin/sh' >> passwd
echo 'alice:x:4242:' >> group
echo ready
exec cat
"""


class Reader:
    """Runs a guide's commands. A subclass supplies the machines, with ``shell``, ``spawn`` and ``stop``."""

    def __init__(self):
        self.running = {}
        """For each host, the process that was left running last. Its ``log`` is the path of its output."""

    def shell(self, command, host="", text=""):
        """Return the completed process, with all output in ``stdout``."""
        raise NotImplementedError

    def spawn(self, command, host=""):
        """Start a command in the background, and return its process."""
        raise NotImplementedError

    def stop(self, process, number):
        """Send a signal, and return the exit code."""
        raise NotImplementedError

    def output(self, command, host="", text=""):
        """Run a command, check its exit code, and return its output."""
        code = re.search(r"# exits with (\d+)", command)
        result = self.shell(command, host, text)
        assert result.returncode == (int(code[1]) if code else 0), f"{command}\n{result.stdout}"
        return result.stdout

    def save(self, name, text, host=""):
        self.output(f"cat > {name}", host, text)

    def start_server(self, command, port, host=""):
        process = self.spawn(command, host)
        wait_until(lambda: process.poll() is not None or self.output(f"ss -Hltn sport = {port}", host))
        assert process.poll() is None, process.log.read_text()
        return process

    def expect(self, lines, host=""):
        """Wait until the command that was left running has printed these lines."""
        wait_for(lines, self.running[host].log.read_text)

    def interrupt(self, number, host=""):
        process = self.running[host]
        assert self.stop(process, number) == 0, process.log.read_text()

    def systemctl(self, action, host):
        """Do what systemd would, with the commands of the installed unit."""
        unit = dict(re.findall(r"(?m)^(Exec\w+)=(.*)", self.output(f"cat {UNIT_FILE}", host)))
        if action == "enable --now":
            self.leave_running(unit["ExecStart"], ["meshnet: watching"], host)
        elif action == "reload":
            self.output(unit["ExecReload"], host)
        else:
            assert action == "disable --now"
            self.interrupt(signal.SIGTERM, host)

    def leave_running(self, command, lines, host):
        self.running[host] = self.spawn(command, host)
        self.expect(lines, host)

    def type(self, command, lines, host=""):
        """Run one command of a guide, and check its exit code and output. None stands for Ctrl-C."""
        if command is None:
            self.interrupt(signal.SIGINT, host)
            self.expect(lines, host)
        elif action := re.fullmatch(r"sudo systemctl (.*) meshnet", command):
            self.systemctl(action[1], host)
        elif "journalctl" in command:
            self.expect(lines, host)
        elif KEEPS_RUNNING.search(command):
            self.leave_running(command, lines, host)
        elif REPORTS_STATE.search(command):
            wait_for(lines, lambda: self.output(command, host))
        else:
            text = self.output(command, host)
            assert has_lines(text, lines), f"{command}\n{text}"

    def follow(self, text, host=""):
        """Run or save the code blocks of some text, and return those that are neither commands nor files."""
        unused_blocks = []
        for fence in FENCE.finditer(text):
            language, content = fence[2], textwrap.dedent(fence[3])
            paragraph = text[: fence.start()].rstrip().rpartition("\n\n")[2]
            if language == "console":
                for prompt, command, lines in commands(content):
                    self.type(command, lines, prompt or host)
            elif name := FILE_NAME.search(paragraph):
                self.save(name[1], content, host)
            else:
                unused_blocks.append(content)
        return unused_blocks


class NamespaceReader(Reader, Home):
    """Each host is a network namespace, and its shell has a private /etc and /run."""

    def __init__(self, stack, folder):
        Reader.__init__(self)
        self.stack, self.folder = stack, folder
        self.network = stack.enter_context(Network())
        self.hosts, self.mounts, self.processes = {}, {}, []
        self.environment = {"PATH": f"/run/bin:{os.environ['PATH']}:/usr/sbin:/sbin", "PYTHONPATH": str(ROOT)}

    def add_host(self, name):
        self.hosts[name] = self.network.add_host()
        argv = ["unshare", "-m", "sh", "-ec", PRIVATE_FILES]
        holder = self.stack.enter_context(background(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout.readline() == b"ready\n"
        self.mounts[name] = holder.pid
        self.save("/run/bin/sudo", SUDO, name)
        self.save("/run/bin/meshnet", f'#!/bin/sh\nexec {shlex.join(MESHNET)} "$@"\n', name)
        self.output("chmod +x /run/bin/* && echo 127.0.0.1 localhost > /etc/hosts", name)
        return self.hosts[name]

    def _argv(self, command, host):
        """Return the arguments that run a command with a host's files."""
        return ["nsenter", "-m", "-t", str(self.mounts[host]), "sh", "-c", f"cd /run/home && {command}"]

    def shell(self, command, host="", text=""):
        argv, namespace = self._argv(command, host), self.hosts[host]
        return run_command(argv, namespace=namespace, input=text, env=self.environment, stderr=subprocess.STDOUT)

    def spawn(self, command, host=""):
        log = self.folder / f"{len(self.processes)}.log"
        log.write_text("")
        argv = self._argv(f"exec {WITH_SIGINT} {command}", host)
        running = background(argv, namespace=self.hosts[host], log=log, stop=signal.SIGTERM, env=self.environment)
        process = self.stack.enter_context(running)
        process.log = log
        self.processes.append(process)
        return process

    def stop(self, process, number):
        return stop_process(process, number)


class Section:
    """The text under one heading. ``remaining`` has the steps, blocks and commands that the test hasn't reached.

    A passage is a numbered step with all of its paragraphs, or a paragraph outside the steps. It is named by its first
    words. A test does by itself what a passage only describes, such as connecting to a server.
    """

    def __init__(self, guide, heading, reader=None):
        self.reader = reader
        text = sections(guide)[heading]
        passages = PASSAGE.split(text)
        self.passages = [STEP_NUMBER.sub("", passage) for passage in passages]
        self.spans = [" ".join(span.split()) for span in re.findall(r"`([^`]+)`", FENCE.sub("", text))]
        self.remaining = [STEP_NUMBER.sub("", one) for one in passages if STEP_NUMBER.match(one) or "```" in one]
        self.remaining += filter(COMMAND_IN_TEXT.fullmatch, self.spans)

    def _take(self, candidates, start):
        matches = {candidate for candidate in candidates if candidate.startswith(start)}
        matches = {start} & matches or matches
        assert len(matches) == 1, f"expected one text that starts with {start!r}, got {matches}"
        self.remaining = [text for text in self.remaining if text not in matches]
        return matches.pop()

    def follow(self, start, host=""):
        """Run the commands of a passage, and save its files."""
        unused_blocks = self.reader.follow(self._take(self.passages, start), host)
        assert not unused_blocks, "mark the block as `console`, or name its file"

    def code(self, start):
        """Return the inline code that starts like this."""
        return self._take(self.spans, start)

    def run(self, start, host=""):
        """Run the inline command that starts like this, and return its output."""
        return self.reader.output(self.code(start), host)

    def skip(self, start, reason):
        """Leave out a passage or some inline code, which must still be on the page."""
        assert reason
        self._take([*self.passages, *self.spans], start)


def sections(guide):
    """Return a guide's text by heading."""
    parts = re.split(r"(?m)^#+ (.*)\n", page(guide))[1:]
    return dict(zip(parts[::2], parts[1::2], strict=True))


def headings_with_steps(guide):
    return [heading for heading in sections(guide) if Section(guide, heading).remaining]


def normalise(text):
    return VARYING_NUMBER.sub("N", " ".join(text.split()))


def has_lines(output, lines):
    """Return whether the output has these lines in this order, wherever they are wrapped."""
    patterns = (rf"(?<!\S){re.escape(normalise(line))}(?!\S)" for line in lines)
    return bool(re.search(".*".join(patterns), normalise(output)))


def wait_for(lines, read_output):
    wait_until(lambda: has_lines(read_output(), lines), explain=lambda: f"expected {lines}, got {read_output()}")


def commands(session):
    """Yield the host, the command and the documented lines for each prompt of a ``console`` block."""
    parts = PROMPT.split(session)[1:]
    for host, command, output in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
        yield host, command, [line for line in output.splitlines() if line.strip() not in ("", "...")]
