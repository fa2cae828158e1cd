"""Runs the three machines and the backup job of docs/operate/deploy.md through five years of faked time.

An operator acts only on the cluster's warnings, each of which must come 30 days ahead. With the CA's key on a machine,
only the application's token may need commands. With the key off the servers, the certificates may need one a year.
No request may fail. Both variants run at once.

The clock jumps to each day on which a warning or a renewal must have come. One machine restarts at each jump, which
also spares the others their minute of doubt about the new time. Once a year, all processes are killed instead.
"""

import argparse
import itertools
import json
import multiprocessing
import re
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from application import Application
from deployment import DAY, Deployment, expiry
from machines import Failure, host_of, repeating

YEARS = 5
YEAR_DAYS = 365
NOTICE_DAYS_MIN = 30
TOKEN_DAYS = 90
# As the guide says. They are also the most, because earlier warnings would be noise.
TOKEN_NOTICE_DAYS = 35
CERTIFICATE_NOTICE_DAYS = 45
RENEWAL_DAYS = 90
# The test reads the clock a little before or after the cluster does.
SLACK_SECONDS = 3600
REQUEST_PAUSE_SECONDS = 0.25
VARIANTS = ["key-on-machine", "key-off-servers"]

TOKEN_EXPIRING, CERTIFICATE_EXPIRING = "token_expiring", "certificate_expiring"
TOKEN_GAUGE = "borough_cluster_token_expiry_timestamp_seconds"
OWN_GAUGE = 'borough_tls_certificate_expiry_timestamp_seconds{{use="{}"}}'
CALLER_GAUGE = 'borough_tls_caller_certificate_expiry_timestamp_seconds{{role="{}"}}'
CERTIFICATE_WARNING = "certificate.* (expires in|expires within|has expired)"
# A full backup that a jump of the clock interrupts seems to take weeks, so the cluster stops holding changes for it.
BACKUP_FAILURE = "backup failed(?!.*dropped changes made during the full backup)"


@dataclass(frozen=True)
class Credential:
    """A token or a certificate, and how the cluster announces its expiry."""

    expiry: int
    kind: str
    subject: str
    # One of `hosts` must have all these gauges at the expiry, and one must log a line that matches.
    hosts: list[str]
    gauges: list[str]
    log_line: str

    @property
    def notice_days(self) -> int:
        return TOKEN_NOTICE_DAYS if self.kind == TOKEN_EXPIRING else CERTIFICATE_NOTICE_DAYS


class Trial:
    def __init__(self, variant: str, deployment: Deployment):
        self.variant, self.deployment, self.clock = variant, deployment, deployment.clock
        self.has_key = variant == "key-on-machine"
        self.application = Application(deployment)
        self.node_ids: dict[str, int] = {}
        self.tokens_created = self.token_expiry = 0
        # When the operator ran `borough cert renew`.
        self.renewed_at: list[int] = []

    def say(self, text: str) -> None:
        print(f"{self.variant}, day {self.clock.day()}: {text}", flush=True)

    def status(self) -> Any:
        token = self.deployment.admin_variables()["BOROUGH_TOKEN"]
        return self.application.request(self.deployment.hosts[0], token, "GET", "/admin/v1/cluster")

    def warnings(self) -> dict[str, Any]:
        """The health conditions of expiry, by subject."""
        kinds = TOKEN_EXPIRING, CERTIFICATE_EXPIRING
        return {found["subject"]: found for found in self.status()["conditions"] if found["kind"] in kinds}

    def wait_for_redundancy(self) -> None:
        def is_redundant() -> bool:
            status = self.status()
            self.node_ids = {node["addr"].split(":")[0]: node["id"] for node in status["nodes"]}
            return "keeps serving and loses no data if any one node fails" in status["survives"]

        self.deployment.wait_for("the cluster to survive any one failure", is_redundant)

    def token(self) -> Credential:
        subject = f"token shop-{self.tokens_created}"
        line = f"{subject} expires in .*borough token create"
        return Credential(self.token_expiry, TOKEN_EXPIRING, subject, self.deployment.hosts, [TOKEN_GAUGE], line)

    def certificates(self) -> list[Credential]:
        deployment, found = self.deployment, []
        advice = ".* expires in .*borough cert renew"
        for host in deployment.hosts:
            ends, subject = expiry(deployment.directory / host / "certs/node.crt"), f"node {self.node_ids[host]}"
            gauges, line = [OWN_GAUGE.format("cluster"), OWN_GAUGE.format("rest")], re.escape(f"({host})") + advice
            found.append(Credential(ends, CERTIFICATE_EXPIRING, subject, [host], gauges, line))
        for role, file in {"backup": deployment.job_certificate(), "admin": self.admin_certificate()}.items():
            subject, gauges = f"{role} certificate", [CALLER_GAUGE.format(role)]
            line = f"the {subject}{advice}"
            found.append(Credential(expiry(file), CERTIFICATE_EXPIRING, subject, deployment.hosts, gauges, line))
        return found

    def admin_certificate(self) -> Path:
        return self.deployment.keys / "certs/admin.crt"

    def ends_within(self, credential: Credential, days: int) -> bool:
        return credential.expiry - self.clock.now() < days * DAY - SLACK_SECONDS

    def is_in_gauges(self, credential: Credential) -> bool:
        return any(
            all(abs(metrics.get(gauge, 0) - credential.expiry) < SLACK_SECONDS for gauge in credential.gauges)
            for metrics in map(self.deployment.metrics, credential.hosts)
        )

    def is_known(self, credential: Credential) -> bool:
        """The cluster cannot know of an admin's certificate that has left the servers, until somebody uses it."""
        return credential.subject != "admin certificate" or self.has_key or bool(self.renewed_at)

    def wait_for_renewals(self) -> None:
        """Until no certificate is due, and the processes use the renewals."""
        wait_for = self.deployment.wait_for
        for index, old in enumerate(self.certificates()):

            def is_renewed(index: int = index) -> bool:
                current = self.certificates()[index]
                return not self.ends_within(current, RENEWAL_DAYS) and self.is_in_gauges(current)

            wait_for(f"the renewal of {old.subject}", is_renewed)

    def expect_warning(self, credential: Credential) -> None:
        deployment, subject = self.deployment, credential.subject

        def is_logged() -> bool:
            return any(deployment.logs[host].has_new(credential.log_line) for host in credential.hosts)

        def is_counted() -> bool:
            return any(
                name.startswith("borough_cluster_conditions{") and f'kind="{credential.kind}"' in name and count > 0
                for host in deployment.hosts
                for name, count in deployment.metrics(host).items()
            )

        deployment.wait_for(f"a log line about {subject}", is_logged)
        deployment.wait_for(f"a health condition of {subject}", lambda: subject in self.warnings())
        deployment.wait_for(f"the metrics of {subject}", lambda: is_counted() and self.is_in_gauges(credential))

    def attend(self) -> None:
        """Checks that today's renewals and warnings come, and does what the warnings say."""
        if self.has_key:
            # Even if no file is due: one that was just renewed is used only seconds later, and a jump takes weeks.
            self.wait_for_renewals()
        credentials = {found.subject: found for found in [self.token(), *self.certificates()]}
        for credential in credentials.values():
            if self.is_known(credential) and self.ends_within(credential, credential.notice_days):
                self.expect_warning(credential)
        warnings = self.warnings()
        for subject, warning in warnings.items():
            if subject not in credentials:
                raise Failure(f"a warning names nothing that is in use: {warning}")
            days = (credentials[subject].expiry - self.clock.now()) / DAY
            if not NOTICE_DAYS_MIN <= days <= credentials[subject].notice_days + SLACK_SECONDS / DAY:
                raise Failure(f"a warning came {days:.1f} days ahead: {warning}")
            self.say(f"warned of {subject}, {days:.0f} days ahead")
        if remedies := [found["remedy"] for found in warnings.values() if found["kind"] == CERTIFICATE_EXPIRING]:
            self.renew_certificates(remedies)
        if warning := warnings.get(self.token().subject):
            self.rotate_token(warning["remedy"])
        self.deployment.wait_for("the warnings to end", lambda: not warnings.keys() & self.warnings().keys())

    def renew_certificates(self, remedies: list[str]) -> None:
        if self.has_key or not all("`borough cert renew`" in remedy for remedy in remedies):
            raise Failure(f"the operator is asked for more than the guide says: {remedies}")
        if self.renewed_at and self.clock.now() - self.renewed_at[-1] < YEAR_DAYS * DAY - SLACK_SECONDS:
            raise Failure("the certificates need a second command within a year")
        self.renewed_at.append(self.clock.now())
        self.deployment.admin("cert", "renew")
        self.wait_for_renewals()

    def create_token(self) -> None:
        self.tokens_created += 1
        self.token_expiry = self.clock.now() + TOKEN_DAYS * DAY
        options = "--right", "read,write", "--ttl", f"{TOKEN_DAYS}d"
        token = self.deployment.admin("token", "create", f"shop-{self.tokens_created}", *options)
        self.application.switch_to(token.strip())

    def rotate_token(self, remedy: str) -> None:
        old = f"shop-{self.tokens_created}"
        if f"--ttl {TOKEN_DAYS}d" not in remedy or f"`borough token revoke {old}`" not in remedy:
            raise Failure(f"the remedy differs from the guide: {remedy}")
        self.create_token()
        self.deployment.admin("token", "revoke", old)

    def next_moment(self) -> int:
        """The last moment at which the next warning or renewal is still in time, with a day to spare."""
        days = CERTIFICATE_NOTICE_DAYS if self.has_key else NOTICE_DAYS_MIN
        moments = [found.expiry - (days + 1) * DAY for found in self.certificates()]
        return min(*moments, self.token_expiry - (NOTICE_DAYS_MIN + 1) * DAY)

    def jump_with_restart(self, moment: int, host: str) -> None:
        deployment = self.deployment
        others = [deployment.logs[other] for other in deployment.hosts if other != host]
        with self.application.avoiding(host):
            deployment.stop(host)
            for log in others:
                log.mark()
            self.clock.jump_to(moment)
            deployment.start(host)
        deployment.wait_for("the new time", lambda: all(log.has_new("node time stepped") for log in others))

    def jump_while_off(self, moment: int) -> None:
        deployment = self.deployment
        with self.application.avoiding(*deployment.hosts):
            deployment.kill_all()
            self.clock.jump_to(moment)
            deployment.start(*deployment.hosts)
        deployment.start_job()

    def expect_backup(self) -> None:
        """Waits for a backup that is newer than this call."""
        deployment, since = self.deployment, self.clock.now()
        deployment.wait_for("a backup", lambda: self.status().get("backup", {}).get("timeMs", 0) > since * 1000)
        listed = deployment.run("backup", "list", "--from", "backups", "--key-file", "encryption.key", "--json")
        if max(datetime.fromisoformat(json.loads(cut)["time"]).timestamp() for cut in listed.splitlines()) < since:
            raise Failure(f"the newest backup is missing from its folder:\n{listed}")
        self.say("the job has made a backup")

    def upgrade(self, borough: Path, new_host: str) -> None:
        """Upgrades as the manual says, and replaces the last machine with one that the old release has invited."""
        deployment = self.deployment
        deployment.invite(new_host)
        deployment.borough = borough
        for host in deployment.hosts:
            with self.application.avoiding(host):
                deployment.stop(host)
                deployment.start(host)
        deployment.stop("job")
        deployment.start_job()
        deployment.admin("cluster", "upgrade")
        with self.application.lock:
            old_host = deployment.hosts.pop()
        deployment.replace(old_host, new_host)
        with self.application.lock:
            deployment.hosts.append(new_host)
        self.wait_for_redundancy()
        self.say("upgraded, and replaced a machine")

    def pass_years(self) -> None:
        deployment, turns = self.deployment, itertools.cycle(self.deployment.hosts)
        for year in range(1, YEARS + 1):
            self.jump_while_off(self.next_moment())
            self.attend()
            self.expect_backup()
            while self.clock.day() < year * YEAR_DAYS:
                self.jump_with_restart(self.next_moment(), next(turns))
                self.attend()
                self.application.use_machines()
            # The job has run for most of a year, and must have taken its renewal without a restart.
            self.expect_backup()
            self.wait_for_redundancy()
        deployment.stop("job")
        deployment.run("backup", "verify", "--from", "backups", "--key-file", "encryption.key", "--deep")
        deployment.admin("doctor")

    def check_logs(self) -> None:
        """A warning or a failure may have come and gone between two looks."""
        for name, log in self.deployment.logs.items():
            for line in log.lines():
                if re.search(BACKUP_FAILURE, line) or (self.has_key and re.search(CERTIFICATE_WARNING, line)):
                    raise Failure(f"{name} logged: {line}")

    def run(self, upgrade_to: Path | None, new_host: str) -> None:
        self.wait_for_redundancy()
        self.deployment.admin("collection", "create", "users")
        self.create_token()
        with repeating(self.application.step, REQUEST_PAUSE_SECONDS):
            if upgrade_to:
                self.upgrade(upgrade_to, new_host)
            if not self.has_key:
                self.deployment.move_keys_off()
            self.expect_backup()
            self.pass_years()
        self.deployment.check()
        self.check_logs()
        commands = f"{self.tokens_created - 1} rotations of the token and {len(self.renewed_at)} renewals by command"
        self.say(f"passed, with {2 * self.application.written} requests, {commands}")


def run_variant(variant: str, options: argparse.Namespace) -> None:
    *hosts, new_host = (host_of(4 * VARIANTS.index(variant) + number) for number in range(4))
    with tempfile.TemporaryDirectory(prefix="borough-years-") as directory:
        deployment = Deployment(options.upgrade_from or options.borough, options.library, Path(directory), hosts)
        try:
            deployment.create()
            Trial(variant, deployment).run(options.borough if options.upgrade_from else None, new_host)
        except (Failure, OSError, subprocess.TimeoutExpired) as failure:
            sys.exit(f"{deployment.log_ends()}\n{variant}, day {deployment.clock.day()}: FAILED: {failure}")
        finally:
            # A signal to the whole process group arrives again through the parent.
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            deployment.kill_all()
            if options.logs:
                deployment.copy_logs(options.logs / variant)


def main() -> None:
    def file(text: str) -> Path:
        return Path(text).resolve(strict=True)

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("borough", type=file, help="the binary under test")
    parser.add_argument("library", type=file, help="libjepsen_preload.so, which fakes the clock")
    parser.add_argument("--upgrade-from", type=file, metavar="BINARY", help="an older release to create the cluster")
    parser.add_argument("--only", choices=VARIANTS, help="run one variant")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the processes' logs there")
    options = parser.parse_args()
    # An exit of this process terminates the variants, which inherit the handler and so stop their servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    context, variants = multiprocessing.get_context("fork"), [options.only] if options.only else VARIANTS
    runs = [context.Process(target=run_variant, args=(variant, options), daemon=True) for variant in variants]
    for run in runs:
        run.start()
    for run in runs:
        run.join()
    sys.exit(any(run.exitcode for run in runs))


if __name__ == "__main__":
    main()
