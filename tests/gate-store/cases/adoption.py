"""A running job with `--carry` gets a store."""

from history import History
from service import JOB, Service

CARRY = "--carry"
BUSY = ["ann", "bob", "cyd"]
QUIET = [f"quiet{number}" for number in range(30)]


def adoption(service: Service, history: History) -> None:
    def is_adopted() -> bool:
        (job,) = service.mandoline("status")["jobs"]
        return all(task["store"] and task["store"]["unsaved_keys"] == 0 for task in job["tasks"])

    for name in ["a", "b"]:
        service.start_gate(name, CARRY)
    history.append(*QUIET)
    with history.busy(*BUSY):
        for name in ["a", "b"]:
            history.until_progress(*BUSY)
            assert not is_adopted()
            service.stop_gate(name)
            service.start_gate(name)
        service.until("all keys are saved", is_adopted)
    assert not history.failures, history.failures
    assert "work_lost" not in service.alarms()
    assert "store" in service.run("explain", JOB, "ann").stdout
    history.check_after_crash()

    # This gate would serve saved keys as empty.
    service.start("plain", *service.gate_command("plain", CARRY))
    service.until("the leader's refusal", lambda: "the same store" in service.log("plain"))
    assert "plain" not in service.tasks()
    history.check()


CASES = [adoption]
