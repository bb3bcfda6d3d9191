"""A real browser without a window, driven over a pipe by the Chrome DevTools protocol: JSON documents, each with a zero byte
behind it."""

import base64
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

COMMAND = (
    "chromium", "--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run",
    "--hide-scrollbars", "--disable-background-networking", "--disable-component-update", "--remote-debugging-pipe",
)  # fmt: skip
KEYS = {"Enter": 13, "Escape": 27, "Tab": 9, "ArrowRight": 39, "ArrowDown": 40}
WAIT_S = 30.0


class Browser:
    """One page. ``said``: what its console and its errors said."""

    def __init__(self, to: BinaryIO, answers: BinaryIO) -> None:
        self._to = to
        self._answers = answers
        self._raw = b""
        self._asked = 0
        self._session: dict[str, str] = {}
        self.said: list[str] = []
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        attached = self.call("Target.attachToTarget", targetId=target, flatten=True)
        self._session = {"sessionId": attached["sessionId"]}
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")

    def call(self, method: str, **params: Any) -> dict[str, Any]:
        """Have the browser do something, and return what it answers."""
        self._asked += 1
        question = {"id": self._asked, "method": method, "params": params, **self._session}
        self._to.write(json.dumps(question).encode() + b"\0")
        while (answer := self._next()).get("id") != self._asked:
            if answer["method"] in ("Runtime.consoleAPICalled", "Runtime.exceptionThrown", "Log.entryAdded"):
                self.said.append(json.dumps(answer["params"]))
        assert "error" not in answer, answer
        return answer["result"]

    def _next(self) -> dict[str, Any]:
        while b"\0" not in self._raw:
            piece = self._answers.read(1 << 20)
            assert piece, "the browser has ended"
            self._raw += piece
        answer, _, self._raw = self._raw.partition(b"\0")
        return json.loads(answer)

    def open(self, url: str, width: int = 1280, height: int = 900, *, dark: bool = False) -> None:
        """Load a page and wait until its script has run."""
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=1, mobile=width < 500,
        )  # fmt: skip
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])
        self.call("Page.navigate", url=url)
        self.wait(f"document.readyState === 'complete' && location.href === {json.dumps(url)}")

    def ask(self, expression: str) -> Any:
        """Return what a JavaScript expression gives."""
        answer = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def wait(self, expression: str) -> None:
        """Wait until an expression is true."""
        until = time.monotonic() + WAIT_S
        while not self.ask(expression):
            assert time.monotonic() < until, f"still not: {expression}"
            time.sleep(0.05)

    def click(self, selector: str) -> None:
        """Click the middle of an element with the mouse."""
        box = self.ask(f"document.querySelector({json.dumps(selector)}).getBoundingClientRect().toJSON()")
        at = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **at)

    def screenshot(self, file: Path) -> None:
        """Save the visible part of the page as a PNG file."""
        file.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))

    def type(self, text: str) -> None:
        """Write into what has the focus."""
        self.call("Input.insertText", text=text)

    def press(self, *keys: str) -> None:
        """Press keys, one after the other."""
        for key in keys:
            code = {"key": key, "windowsVirtualKeyCode": KEYS.get(key) or ord(key.upper())}
            typed = {"text": "\r" if key == "Enter" else key} if key == "Enter" or len(key) == 1 else {}
            self.call("Input.dispatchKeyEvent", type="keyDown", **code, **typed)
            self.call("Input.dispatchKeyEvent", type="keyUp", **code)


@contextmanager
def browser(folder: Path) -> Iterator[Browser]:
    """Run a browser that keeps its files in ``folder``. It reads from descriptor 3 and writes to 4."""
    (its_in, to), (answers, its_out) = os.pipe(), os.pipe()
    high = [fcntl.fcntl(end, fcntl.F_DUPFD, 10) for end in (its_in, its_out)]  # not 3 or 4 themselves
    command = [
        "bash",
        "-c",
        f'exec "$@" 3<&{high[0]} 4>&{high[1]}',
        "-",
        *COMMAND,
        f"--user-data-dir={folder}",
    ]
    running = subprocess.Popen(command, pass_fds=high, stderr=subprocess.DEVNULL)
    for end in (its_in, its_out, *high):
        os.close(end)
    with os.fdopen(to, "wb", buffering=0) as questions, os.fdopen(answers, "rb", buffering=0) as said:
        try:
            yield Browser(questions, said)
        finally:
            running.terminate()
            running.wait()


@contextmanager
def served_map(socket: Path) -> Iterator[str]:
    """Run `meshctl map --serve` for the daemon at ``socket``, and yield the page's URL."""
    command = [sys.executable, "-m", "meshctl", "--socket", str(socket), "map", "--serve"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as serving:
        try:
            assert serving.stdout is not None
            yield serving.stdout.readline().strip()
        finally:
            serving.send_signal(signal.SIGINT)
