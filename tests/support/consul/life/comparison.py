"""Runs a life on both products. It compares their agents after each step, and their catalogs at the end."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

from node.agent.checks.ttl_states import TtlState
from node.agent.store import SAVED_AGAIN, UNSAVED, AgentStore
from node.host.stored_files import read_or_set_aside
from tests.support.consul.life import deliberate
from tests.support.consul.life.site import Site, State
from tests.support.consul.life.steps import FILL, FREE, KILL, RELOAD, SERVICE, SIDECAR, Step
from tests.support.nodes.agent_process import LICTOR
from tests.support.promises import wait_until

AGENT_FILES = "data/host2/agent"
STATUSES = {"pass": "passing", "warn": "warning"}
MAINTENANCE = {
    "maintenance": "_node_maintenance",
    f"service/maintenance/{SERVICE}": f"_service_maintenance:{SERVICE}",
}


class Comparison:
    """The services and checks that Lictor must show are computed from Consul's, and from the steps."""

    def __init__(self, consul: Site, lictor: Site, threads: ThreadPoolExecutor) -> None:
        self.counts = Counter[deliberate.Row]()
        """How often each row has applied."""
        self._consul = consul
        self._lictor = lictor
        self._threads = threads
        self._state: State = {}
        """Consul's, after the last step."""
        self._reports: dict[str, str] = {}
        """By check ID: the last status that was reported since the check appeared on its service."""
        self._unsaved: set[str] = set()
        """The IDs of the checks whose last report, or whose maintenance mode, Consul could not save."""
        self._restarted: set[str] = set()
        """The IDs of the checks that a file has defined at a restart since their last report."""

    def play(self, steps: Sequence[Step]) -> str:
        """Return the first difference, with the steps that lead to it; empty if there is none."""
        self._reset()
        done = []
        try:
            for step in steps:
                done.append(step)
                self._run(step)
                self._compare_agents(step)
            self._compare_catalogs()
        except AssertionError as error:
            return "\n  ".join(map(str, (error, *done)))
        return ""

    def _reset(self) -> None:
        self._on_both(Site.reset)
        self._state = {}
        self._reports = {}
        self._unsaved = set()
        self._restarted = set()

    def _on_both(self, work: Callable[[Site], int | None]) -> list[int | None]:
        return list(self._threads.map(work, (self._consul, self._lictor)))

    def _run(self, step: Step) -> None:
        is_full = self._consul.disk.is_full
        if step in (KILL, FILL) and not is_full:
            wait_until(self._has_lictor_saved, what="Lictor to save its changes")
        if is_full and step.kind == "put" and step.body is not None:
            self._register_on_a_full_disk(step)
            return
        theirs, ours = self._on_both(lambda site: site.run(step))
        self._compare_statuses(step, theirs, ours)
        if step.kind == "put" and ours == 200:
            self._record(step.target, is_full=is_full)
        if step.target == f"service/deregister/{SERVICE}" and ours == 200:
            self._remove_sidecar()
        self._keep_maintenance(step)
        if step in (RELOAD, FREE):
            self._repeat_maintenance()

    def _register_on_a_full_disk(self, step: Step) -> None:
        """It may succeed only if it repeats what is on the disk. Consul then gets room for it."""
        if self._lictor.run(step) != 200:
            self.counts[deliberate.FAILED_REGISTRATION] += 1
            return
        assert step.body is not None
        services, checks = AgentStore(self._lictor.disk.path / AGENT_FILES).load()
        if step.target.startswith("service/"):
            is_saved = any(list(item.service.tags) == step.body["tags"] for item in services)
        else:
            is_saved = any((item.check.check_id, item.check.notes) == (step.body["id"], "api") for item in checks)
        assert is_saved, "Lictor responds with 200, but has not saved the registration"
        self._consul.disk.free()
        self._consul.run(step)
        self._consul.disk.fill()
        self._keep_maintenance(step)

    def _keep_maintenance(self, step: Step) -> None:
        """The comparison of the API has the row for this difference."""
        if "replace-existing-checks" in step.target and f"check _service_maintenance:{SERVICE}" in self._state:
            self._consul.run(Step("put", f"service/maintenance/{SERVICE}?enable=true"))
            if self._consul.disk.is_full:
                self._unsaved.add(f"_service_maintenance:{SERVICE}")

    def _has_lictor_saved(self) -> bool:
        """It saves reports, and repeats failed writes, once a second."""
        file = self._lictor.disk.path / AGENT_FILES / "ttl-checks.json"
        saved = {id: state.status for id, state in (read_or_set_aside(file, dict[str, TtlState], "") or {}).items()}
        log = self._lictor.client_log()
        return saved == self._reports and log.rfind(UNSAVED) <= log.rfind(SAVED_AGAIN)

    def _compare_statuses(self, step: Step, theirs: int | None, ours: int | None) -> None:
        kind, is_removal, name = step.target.partition("/deregister/")
        removed = self._state.get(f"{kind} {name}")
        if is_removal and removed is None:
            theirs = 404  # Consul 1.7 responds with 200
        elif "?note=" in step.target and self._consul.disk.is_full:
            theirs = 200 if f"check {step.target.partition('?')[0].rpartition('/')[2]}" in self._state else 404
        elif removed and removed.get("service") and self._consul.disk.is_full and (theirs, ours) == (200, 500):
            self.counts[deliberate.UNSAVED_REMOVAL] += 1
            return
        assert (theirs == 200) == (ours == 200), f"Consul responds with {theirs}, and Lictor with {ours}"

    def _record(self, target: str, *, is_full: bool) -> None:
        path, _, query = target.partition("?")
        words = path.split("/")
        if query.startswith("note="):
            check_id = words[2]
            self._reports[check_id] = STATUSES[words[1]]
            self._restarted.discard(check_id)
        elif query == "enable=true" and f"check {MAINTENANCE[path]}" not in self._state:
            check_id = MAINTENANCE[path]
        else:
            return
        if is_full:
            self._unsaved.add(check_id)
        else:
            self._unsaved.discard(check_id)

    def _remove_sidecar(self) -> None:
        if f"service {SIDECAR}" in self._consul.agent_state():
            self.counts[deliberate.SIDECAR_GOES] += 1
            self._consul.run(Step("put", f"service/deregister/{SIDECAR}"))

    def _repeat_maintenance(self) -> None:
        """Do for Consul what Lictor does on its own."""
        for path, check_id in MAINTENANCE.items():
            if check_id in self._unsaved:
                self.counts[deliberate.SAVED_LATER] += 1
                for enable in ("false", "true"):
                    self._consul.run(Step("put", f"{path}?enable={enable}"))

    def _compare_agents(self, step: Step) -> None:
        before = self._state
        self._state = self._consul.agent_state()
        for check_id in {*self._reports, *self._unsaved}:
            check = self._state.get(f"check {check_id}")
            if check is None or check["service"] != before.get(f"check {check_id}", check)["service"]:
                self._reports.pop(check_id, None)
                self._unsaved.discard(check_id)
            elif step.kind in ("restart", "kill") and check.get("source") == "file":
                self._restarted.add(check_id)
        difference = self._difference(self._state, self._lictor.agent_state())
        assert not difference, f"the agents differ: {difference}"

    def _compare_catalogs(self) -> None:
        def difference() -> str:
            # Consul removes a row that its agent has lost track of only at its next full sync, minutes later.
            theirs = {name: row for name, row in self._consul.catalog_state().items() if name in self._state}
            return self._difference(theirs, self._lictor.catalog_state())

        wait_until(difference, equals="", what="the difference between the catalogs")

    def _difference(self, theirs: State, ours: State) -> str:
        if ours.pop("check _node_warning:disk", None):
            self.counts[deliberate.DISK_WARNING] += 1
        expected = {name: self._expected(name.removeprefix("check "), row) for name, row in theirs.items()}
        names = sorted(name for name in expected | ours if expected.get(name) != ours.get(name))
        return "; ".join(f"{name} should be {expected.get(name)}, but is {ours.get(name)}" for name in names)

    def _expected(self, check_id: str, row: dict[str, object]) -> dict[str, object]:
        status = self._reports.get(check_id, "critical")
        if row.get("status", status) == status:
            return row
        if check_id not in self._reports:
            self.counts[deliberate.NEW_CHECK] += 1
        elif check_id in self._unsaved:
            self.counts[deliberate.SAVED_LATER] += 1
        elif check_id in self._restarted:
            self.counts[deliberate.REPORT_SURVIVES] += 1
        else:
            return row
        return row | {"status": status}


@contextmanager
def comparison(directory: Path, consul: Sequence[str], lictor: Sequence[str] = LICTOR) -> Iterator[Comparison]:
    """Start both products. It needs root."""
    with (
        closing(Site(directory / "consul", consul, network=1, needs_kill=True)) as reference,
        closing(Site(directory / "lictor", lictor, network=2)) as ours,
        ThreadPoolExecutor(2) as threads,
    ):
        list(threads.map(Site.start, (reference, ours)))
        yield Comparison(reference, ours, threads)
