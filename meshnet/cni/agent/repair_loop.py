"""The loop behind ``meshnet cni repair --every``: checks a node's pods periodically and retries after failures."""

from __future__ import annotations

from collections.abc import Callable

from meshnet.cni.agent.repair import PodReport
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable

MIN_RETRY_SECONDS = 1.0
"""Delay after the first failure. It doubles with each further failure, up to the normal interval."""


class RepairLoop:
    """Calls ``check_pods`` repeatedly and passes the reports to ``publish``. A failed check publishes None.

    ``wait`` sleeps for the given number of seconds and returns False to stop the loop.
    """

    def __init__(
        self,
        check_pods: Callable[[], list[PodReport]],
        publish: Callable[[list[PodReport] | None], None],
        log: Callable[[str], None],
        wait: Callable[[float], bool],
    ) -> None:
        self._check_pods = check_pods
        self._publish = publish
        self._log = log
        self._wait = wait
        self._previous_lines: set[str] = set()
        self._broken_pods: set[tuple[str, str]] = set()
        self._failed = False

    def run(self, interval: float) -> None:
        """Check the pods every ``interval`` seconds, or sooner after a failure, until ``wait`` returns False."""
        retry_delay = MIN_RETRY_SECONDS
        while True:
            if self.run_once() is not None:
                delay = interval
                retry_delay = MIN_RETRY_SECONDS
            else:
                delay = min(retry_delay, interval)
                retry_delay *= 2
            if not self._wait(delay):
                return

    def run_once(self) -> list[PodReport] | None:
        """Check the pods once and return the reports, or None on failure.

        To avoid repetition, a message is logged only if it is new since the previous check.
        """
        try:
            reports = self._check_pods()
            lines = format_reports(reports)
        except (MeshnetError, OSError) as error:
            reports = None
            lines = [f"cannot check the node's pods: {describe_error(error)}"]
        if self._failed and reports is not None:
            self._log("recovered: the node's pods can be checked again")
        self._failed = reports is None
        try:
            self._publish(reports)
        except OSError as error:
            lines.append(f"cannot write the metrics: {describe_error(error)}")
        for line in lines:
            if line not in self._previous_lines:
                self._log(line)
        self._previous_lines = set(lines)
        if reports is not None:
            self._log_recovered_pods(reports)
        return reports

    def _log_recovered_pods(self, reports: list[PodReport]) -> None:
        for report in reports:
            if report.state == "captured" and (report.namespace, report.name) in self._broken_pods:
                self._log(f"{report.namespace}/{report.name}: captured: its rules are correct now")
        self._broken_pods = {(report.namespace, report.name) for report in reports if not report.has_correct_rules}


def format_reports(reports: list[PodReport]) -> list[str]:
    """Return a log line for each pod that had incorrect rules or could not be checked."""
    return [
        f"{report.namespace}/{report.name}: {report.state}: {printable(report.details, MAX_DISPLAY_LENGTH)}"
        for report in reports
        if report.details
    ]
