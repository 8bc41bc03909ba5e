"""Unusual keys and rows, and the commands for rows."""

import json
import re
from collections import Counter

from clients import ask
from history import History, assert_store_error
from service import JOB, Service

OTHERS = [f"other{number}" for number in range(8)]


def unusual_keys(service: Service, history: History) -> None:
    service.start_gate("a")
    keys = ["o'neil", '"quoted"', "'; DROP TABLE mandoline_state; --", "nul", "nul\0", "nul\0x", "a+b &c=%41", "né😀"]
    history.append(*keys, "k" * 1024)
    too_long = ask(service.port, "POST", f"/{'k' * 1025}?id=long")
    assert too_long.status == 431 and "1024 bytes" in too_long.text, too_long
    invalid = ask(service.port, "POST", "/%FF?id=invalid")
    assert invalid.status == 400 and "UTF-8" in invalid.text, invalid
    assert service.database.sql("SELECT count(*) FROM mandoline_state") == str(len(keys) + 1)
    history.check_after_crash()


def unreadable_row(service: Service, history: History) -> None:
    plant_row(service, history, "unreadable", "a")
    history.until_appended("bob")
    assert_store_error(history.try_append("ann"), 503)
    service.until_store_fails("422")
    history.append("bob")
    assert service.database.state("ann") == "unreadable"

    delete(service, history, "ann")
    history.append("ann")
    service.until_store_works()
    history.check()


def fatal_row(service: Service, history: History) -> None:
    """Each server that loads the row exits."""
    plant_row(service, history, "fatal", "a", "b", "c")
    history.until_appended(*OTHERS)

    def crashes() -> Counter[str]:
        return Counter({name: service.log(name).count("Server has ended") for name in service.commands})

    with service.supervised():
        with history.busy("ann"):
            service.until("the quarantine", lambda: "keys_quarantined" in service.alarms())
            before = crashes()
            service.until("two more crashes", lambda: (crashes() - before).total() >= 2)
            assert len(crashes() - before) == 1, (before, crashes())
        assert not history.seen["ann"] and service.database.state("ann") == "fatal"
        keeper = (crashes() - before).popitem()[0]
        assert keeper not in map(service.owner, OTHERS)

        # The alarm has both commands, and names the key by its hash.
        alarm = service.alarms()["keys_quarantined"]
        commands = re.findall(r"mandoline (store delete \S+ @\w+|assignment release \S+ \S+)", alarm)
        assert len(commands) == 2, alarm
        for command in commands:
            service.mandoline(*command.split())
        history.forget("ann")
        history.until_appended("ann", *OTHERS)
        history.check()


def plant_row(service: Service, history: History, state: str, *gates: str) -> None:
    """Starts gates that find this state in the row of the key `ann`."""
    service.start_gate("first")
    history.append("ann")
    service.stop_gate("first")
    del service.commands["first"]
    service.database.write_state("ann", state)
    history.forget("ann")
    service.start_gates(*gates)


def show_and_delete(service: Service, history: History) -> None:
    service.start_gates("a", "b")
    assert service.run("store", "show", JOB, "ann").returncode == 1
    history.append("ann", "bob")
    assert history.seen["ann"][0] in service.run("store", "show", JOB, "ann").stdout
    assert service.run("store", "show", JOB, "ann", "--raw").stdout == service.database.state("ann")

    with history.busy("ann"):
        history.until_progress("ann")
        before = set(history.seen["ann"])
        deleted = service.run("store", "delete", JOB, "ann")
        # The next write may have been in flight during the deletion.
        first_kept = len(history.seen["ann"]) + 1
        history.until_progress("ann")
    assert deleted.returncode == 0, deleted
    history.sent["ann"] -= before
    del history.seen["ann"][:first_kept]
    history.check_after_crash()

    for name in ["a", "b"]:
        service.until_serving(name)
    for name in ["a", "b"]:
        service.stop_gate(name)
    service.until("the job has no task", lambda: not service.tasks())
    delete(service, history, "ann")
    assert json.loads(service.run("store", "show", JOB, "bob", "--raw").stdout)["ids"] == history.seen["bob"]
    service.start_gate("a")
    history.check()


def export_drop_and_import(service: Service, history: History) -> None:
    def refusal(*arguments: str) -> str:
        result = service.run("store", *arguments)
        assert result.returncode == 2, result
        return result.stderr

    def listed(*options: str) -> list[str]:
        lines = service.run("store", "list", JOB, "--json", *options).stdout.splitlines()
        return [json.loads(line)["key"] for line in lines]

    service.start_gate("a")
    history.append("ann", "bob", "bob", "né😀")
    assert listed() == ["ann", "bob", "né😀"] and listed("--prefix", "b") == ["bob"]
    assert listed("--by", "size", "--limit", "1") == ["bob"] and listed("--by", "due") == []
    exported = service.run("store", "export", JOB)
    assert exported.returncode == 0 and "exported 3 keys" in exported.stderr, exported
    assert JOB in refusal("export", "misspelt")
    file = service.folder / "keys.jsonl"
    file.write_text(exported.stdout[:-10], encoding="utf-8")
    assert "has 1 task" in refusal("import", JOB, str(file)) and "has 1 task" in refusal("drop", JOB, "--force")

    service.stop_gate("a")
    service.until("the job has no task", lambda: not service.tasks())
    assert "3 keys for good" in refusal("drop", JOB)
    service.mandoline("store", "drop", JOB, "--force")
    assert "line 3" in refusal("import", JOB, str(file)) and listed() == []
    file.write_text(exported.stdout, encoding="utf-8")
    assert service.mandoline("store", "import", JOB, str(file))["keys"] == 3
    assert "--replace" in refusal("import", JOB, str(file))
    service.mandoline("store", "import", JOB, str(file), "--replace")
    assert service.run("store", "export", JOB).stdout == exported.stdout

    service.start_gates("a", "b")
    history.until_appended("ann")
    history.check_after_crash()

    # Tasks that have all crashed stay in the list, so they cannot be stopped.
    for name in "ab":
        service.until_serving(name)
    service.kill_gates()
    service.until("the advice", lambda: "believe-lost" in refusal("drop", JOB))


def put_one_key(service: Service, _: History) -> None:
    def put(state: str, *arguments: str) -> str:
        (service.folder / "new").write_text(state)
        result = service.run("store", "put", JOB, *arguments, "new")
        return result.stdout + result.stderr

    service.start_gate("a")
    assert ask(service.port, "POST", "/ann?id=one").status == 200
    shown = service.run("store", "show", JOB, "ann").stdout
    assert put(shown.replace("one", "two"), "ann") == "replaced the state of ann\n"
    assert ask(service.port, "GET", "/ann").text == '["two"]'

    assert "replaced" in put("of no known format", "ann")
    assert_store_error(ask(service.port, "GET", "/ann"), 503)
    hashed = "@" + service.mandoline("explain", JOB, "ann")["slice_key"]
    assert put(shown, hashed) == "replaced the state of ann\n"
    service.until("the key loads", lambda: ask(service.port, "GET", "/ann").text == '["one"]')

    assert "is empty" in put("", "ann") and "--cbor" in put(shown, "bob")
    assert "no saved state" in put(shown, "@0123456789abcdef", "--raw")
    assert service.run("store", "list", JOB, "--by", "due", "--json").stdout == ""


def kinds_of_key(service: Service, history: History) -> None:
    def store(command: str, *arguments: str) -> str:
        result = service.run("store", command, JOB, *arguments)
        return result.stdout + result.stderr

    service.start_gate("a")
    history.append("ann")
    (service.folder / "wallet.json").write_text('{"balance": 7}')
    for key in ["ann", "bob"]:
        assert "created" in store("put", key, "wallet.json", "--kind", "wallet", "--cbor")
    rows = [line.split()[2:] for line in store("list").splitlines()[1:]]
    assert rows == [["-", "ann"], ["wallet", "ann"], ["wallet", "bob"]], rows
    assert len(store("list", "--kind", "wallet", "--prefix", "a", "--json").splitlines()) == 1
    assert store("export").count('"kind":"wallet"') == 2

    ann, bob = ("@" + service.mandoline("explain", JOB, key)["slice_key"] for key in ["ann", "bob"])
    assert "--kind wallet" in store("show", "bob")
    assert json.loads(store("show", bob)) == {"balance": 7}
    assert "--kind -, or --kind wallet" in store("delete", ann)
    assert store("delete", ann, "--kind", "wallet") == "deleted the state of ann of the kind wallet\n"
    history.check_after_crash()


def delete(service: Service, history: History, key: str) -> None:
    deleted = service.run("store", "delete", JOB, key)
    assert deleted.returncode == 0, deleted
    assert service.run("store", "show", JOB, key).returncode == 1
    history.forget(key)


CASES = [fatal_row, unreadable_row, show_and_delete, export_drop_and_import, put_one_key, kinds_of_key, unusual_keys]
