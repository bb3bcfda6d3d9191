"""Reads and writes the recordings. Each test file in tests/lab/advice has two files here.

NAME.json.xz has the evidence of each case, and NAME.txt has the verdicts in a form that suits a diff.
"""

import fcntl
import json
import lzma
from pathlib import Path

FOLDER = Path(__file__).with_name("cases")


def groups():
    return sorted(file.name.removesuffix(".json.xz") for file in FOLDER.glob("*.json.xz"))


def evidence(group):
    """Return a group's recordings, by case."""
    file = FOLDER / f"{group}.json.xz"
    return json.loads(lzma.decompress(file.read_bytes())) if file.exists() else {}


def verdicts(group):
    """Return a group's verdicts as text, by case."""
    file = FOLDER / f"{group}.txt"
    blocks = file.read_text().split("\n\n") if file.exists() else []
    return dict(block.strip("\n").split("\n", 1) for block in blocks)


def shown(verdict):
    """Format a verdict, which is given as JSON. A step does not repeat the verdict's own text."""
    lines = [f"{'fine' if verdict['ok'] else 'wrong'}: {verdict['verdict']}"]
    lines += [f"do: {verdict['remedy']}"] * bool(verdict["remedy"])
    for step in verdict["steps"]:
        place = "/".join(filter(None, (step["host"], step["inside"])))
        line = f"  {step['step']} {step['state']} {place}".rstrip()
        if step["state"] != "ok" and step["detail"] != verdict["verdict"]:
            line += f": {step['detail']}"
        if step["remedy"] not in ("", verdict["remedy"]):
            line += f"; do: {step['remedy']}"
        lines.append(line + " (command)" * bool(step["command"]))
    return "\n".join(lines)


def write_verdicts(group, texts):
    blocks = (f"{case}\n{texts[case]}\n" for case in sorted(texts))
    (FOLDER / f"{group}.txt").write_text("\n".join(blocks))


def replace_test(group, test, recordings):
    """Replace the cases of one lab test. Of several recordings with the same verdict, keep the last."""
    FOLDER.mkdir(exist_ok=True)
    distinct = {shown(each.pop("verdict")): each for each in recordings}
    with Path(__file__).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # several workers record at once
        cases = {case: each for case, each in evidence(group).items() if case.rpartition(" #")[0] != test}
        texts = {case: text for case, text in verdicts(group).items() if case in cases}
        for number, (text, recording) in enumerate(distinct.items(), 1):
            cases[f"{test} #{number}"], texts[f"{test} #{number}"] = recording, text
        (FOLDER / f"{group}.json.xz").write_bytes(lzma.compress(json.dumps(cases, sort_keys=True).encode()))
        write_verdicts(group, texts)
