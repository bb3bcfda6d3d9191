#!/usr/bin/python3 -IS
# meshd's CNI plugin. It passes the runtime's request to the daemon, and applies the response in the
# container's namespace, which the daemon never enters. The daemon (meshd/runtimes/cni/operations.py)
# validates the request, packs every netlink message and produces the output.
#
# The plugin starts anew for each ADD and DEL, so start-up dominates its run time: 7 ms, or 20 ms if it
# imported socket and json. So it imports only modules written in C. The flags -I -S keep Python from
# importing from paths that other users could write to.
"""The CNI executable; ``main`` runs it."""

import _json  # json's C module, which imports in a tenth of the time
import _socket
import fcntl
import posix
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

    Record = tuple[bytes, bytes]

SOCKET = "/run/meshd/cni.sock"
__version__ = "0.2.0"  # must equal meshctl.__version__, which this script cannot import
VERSIONS = ("0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0")
PROTOCOL = b"1"  # version of the record format in meshd/runtimes/cni/records.py
INPUT_MAX_BYTES = 4 << 20  # the largest request is CNI's GC, which takes 2 MB for 10,000 containers
ANSWER_S = 60.0
CONTAINER_S = 30.0  # how long a runtime may take to start the container after ADD
# The size of a C long, which is the type of both fields of a struct timeval.
LONG_BYTES = (sys.maxsize.bit_length() + 1) // 8
START, LOOK = "start it: systemctl start meshd", "look for an error in: journalctl -u meshd -n 20"
SHOWN_CHARS = 30  # how much of an invalid value an error message shows
QUEUE = "cni-del"  # the directory, next to the socket, for DEL requests that the daemon did not answer

UNKNOWN_CONTAINER, ENVIRONMENT, IO, DECODING = 3, 4, 5, 6  # error codes of the specification
AGAIN, LIMITED, KERNEL, DIFFERENT = 11, 51, 100, 103
CLONE_NEWNET, SO_NETNS_COOKIE, SOL_NETLINK, NETLINK_CAP_ACK, NETLINK_EXT_ACK = 0x40000000, 71, 270, 10, 11
EEXIST = 17
RTM_GETLINK, RTM_GETADDR, RTM_GETROUTE, IFLA_IFNAME = 18, 22, 26, 3
IFF_UP, IFLA_ADDRESS, IFA_ADDRESS, RTA_GATEWAY, MAIN_TABLE = 1, 1, 1, 5, 254


class CniError(Exception):
    """An error to report to the runtime: a CNI error ``code``, a message, and details or a remedy."""

    def __init__(self, code: int, msg: str, details: str = "") -> None:
        self.code = code
        self.msg = msg
        self.details = details


class DaemonNotAnswering(CniError):
    """The daemon did not answer. ``asked`` is true if it may have received and carried out the request."""

    def __init__(self, msg: str, details: str, asked: bool) -> None:
        super().__init__(AGAIN, msg, details)
        self.asked = asked


class JsonScannerSettings:
    """A stand-in for json.JSONDecoder, with only the attributes that _json.make_scanner reads."""

    strict, object_hook, object_pairs_hook = True, None, None
    memo: dict[str, str] = {}  # noqa: RUF012
    parse_float, parse_int, parse_constant = float, int, float


def main() -> int:
    """Run the operation in CNI_COMMAND and return the exit status."""
    if not any(name in posix.environ for name in (b"CNI_COMMAND", b"CNI_CONTAINERID")):
        # No operation was requested: print a banner, like CNI's reference plugins. Nomad reads its version.
        write_stderr(
            f"CNI meshd plugin v{__version__}\n"
            f"CNI protocol versions supported: {', '.join(VERSIONS)}".encode()
        )
        return 0
    config = {}
    output = b""
    status = 0
    try:
        raw = convert_to_utf8(read_config_from_stdin())
        config = parse_config(raw)
        command = posix.environ.get(b"CNI_COMMAND", b"").decode(errors="replace")
        if command not in COMMANDS:
            known = ", ".join(COMMANDS)
            raise CniError(ENVIRONMENT, f"CNI_COMMAND: {command!r} is not one of {known}")
        output = COMMANDS[command](config, raw)
    except CniError as error:
        status, output = 1, error_result(config, error)
    except OSError as error:
        where = f"{error.filename}: " if error.filename else ""
        status, output = 1, error_result(config, CniError(IO, f"{where}{error.strerror or error}"))
    try:
        while output:
            output = output[posix.write(1, output) :]
    except OSError:  # the runtime has closed the pipe; a later DEL cleans up the endpoint
        return 1
    return status


def write_stderr(line: bytes) -> None:
    """Write a line to standard error, ignoring failures."""
    try:  # noqa: SIM105 - importing contextlib would slow the start
        posix.write(2, line + b"\n")
    except OSError:
        pass


def read_config_from_stdin() -> bytes:
    """Read the network configuration from standard input. Raises CniError if it is too large."""
    found = b""
    while len(found) <= INPUT_MAX_BYTES:
        piece = posix.read(0, 1 << 16)
        if not piece:
            return found
        found += piece
    raise CniError(IO, f"the network configuration on standard input is larger than {INPUT_MAX_BYTES} bytes")


def convert_to_utf8(raw: bytes) -> bytes:
    """Convert UTF-16 to UTF-8, and remove the byte order mark that Windows editors add."""
    if raw[:2] in (b"\xff\xfe", b"\xfe\xff"):
        raw = raw.decode("utf-16", "replace").encode()
    return raw[3:] if raw[:3] == b"\xef\xbb\xbf" else raw


def parse_config(raw: bytes) -> "dict[str, Any]":
    """Parse the configuration. Raises CniError."""
    try:
        text = raw.decode().strip(" \t\r\n")
        found, end = _json.make_scanner(JsonScannerSettings)(text, 0)  # type: ignore[arg-type]
        if end == len(text) and type(found) is dict:
            return found
    except (ValueError, StopIteration, RecursionError, SystemError):
        pass  # _json reports bad syntax as SystemError while json.JSONDecodeError is not imported
    what = "the network configuration on standard input is not a JSON object"
    raise CniError(DECODING, what, describe_json_error(raw) if raw else "it is empty")


def describe_json_error(raw: bytes) -> str:
    """Explain why ``raw`` is not a JSON object."""
    import json  # slow to import, but only needed after an error

    try:
        found = json.loads(raw)
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        return f"line {line}: byte 0x{raw[error.start]:02X} is not UTF-8 text"
    except json.JSONDecodeError as error:
        there = error.doc[error.pos : error.pos + SHOWN_CHARS]
        return f"line {error.lineno}, column {error.colno}: {error.msg}; found {there!a}"
    except RecursionError:
        return "it is nested too deeply"
    return f"it is {json.dumps(found)[:SHOWN_CHARS]}"


def error_result(config: "dict[str, Any]", error: CniError) -> bytes:
    """Build the error result (CNI specification, section 5)."""
    version = config.get("cniVersion")
    quote = _json.encode_basestring_ascii
    text = f'"cniVersion":{quote(version if version in VERSIONS else VERSIONS[-1])},"code":{error.code}'
    text += f',"msg":{quote(error.msg)}' + (f',"details":{quote(error.details)}' if error.details else "")
    return f"{{{text}}}\n".encode()


# --- operations ---------------------------------------------------------------------------------------------
def version(config: "dict[str, Any]", _raw: bytes) -> bytes:
    """Return the supported versions; needs no daemon."""
    quote = _json.encode_basestring_ascii
    asked = config.get("cniVersion", VERSIONS[-1])
    if type(asked) is not str:
        raise CniError(DECODING, "cniVersion: not a string")
    versions = ",".join(map(quote, VERSIONS))
    return f'{{"cniVersion":{quote(asked)},"supportedVersions":[{versions}]}}\n'.encode()


def add(config: "dict[str, Any]", raw: bytes) -> bytes:
    """Attach the container and configure its interface.

    If the namespace's previous interface is still being deleted, the daemon has us repeat the request.
    """
    path = daemon_socket_path(config)
    here = netlink()
    namespace, inside, cookie = enter_container_namespace()
    fcntl.flock(namespace, fcntl.LOCK_EX)  # serialises the ADDs of one container; held until we exit
    turn = b"1"
    own = b""
    for _ in range(3):
        try:
            wanted = call_daemon(
                path,
                [*request(raw), (b"T", turn), (b"K", cookie), (b"S", own), *read_interface_state(inside)],
            )
        except DaemonNotAnswering as error:
            if error.asked:
                undo_add(path, raw)
            raise
        if wanted[0][0] == b"a":
            turn = b"2"
        elif wanted[0][0] == b"s":
            own = own_sockets(wanted[0][1])
        else:
            break
    refused = configure_interface(wanted, here, inside, namespace, posix.environ.get(b"CNI_IFNAME", b""))
    if not refused:
        result = stdout_from_response(wanted)
        if (b"r", b"") in wanted:
            report_search_list_in_background(path, raw)
        return result
    if wanted[0][0] == b"n":
        raise CniError(KERNEL, refused, "the endpoint existed before this attempt and was kept")
    undo_add(path, raw)
    raise CniError(KERNEL, refused, "this attempt was rolled back")


def report_search_list_in_background(path: str, raw: bytes) -> None:
    """Start a process that reports the container's DNS search list to the daemon.

    A runtime writes resolv.conf only after the plugin has returned, and may ignore the result's list, as
    podman does with --dns-search. Without the report, the daemon assumes the host's list.
    """
    try:
        if posix.fork():
            return
    except OSError:
        return
    try:
        posix.setsid()
        posix.closerange(0, posix.sysconf("SC_OPEN_MAX"))  # the runtime waits until our output is closed
        lines = map(bytes.split, wait_for_resolv_conf().splitlines())
        lists = [words[1:] for words in lines if words[:1] in ([b"search"], [b"domain"])]
        if lists:
            posix.environ[b"CNI_SEARCH"] = b" ".join(lists[-1])
            call_daemon(path, request(raw, b"SEARCH"))
    finally:
        posix._exit(0)


def wait_for_resolv_conf() -> bytes:
    """Return the resolv.conf of the first process in the container, or b"" after CONTAINER_S.

    The calling thread must be in the container's network namespace.
    """
    import time

    start = time.monotonic()
    namespace = inode_of(b"self", b"ns/net")
    host_root = inode_of(b"self", b"root")
    others = {each for each in posix.listdir(b"/proc") if inode_of(each, b"ns/net") != namespace}
    while (waited := time.monotonic() - start) < CONTAINER_S:
        for process in set(posix.listdir(b"/proc")) - others:
            # The runtime's process sees the host's file until it has changed its root.
            is_inside = inode_of(process, b"ns/net") == namespace and inode_of(process, b"root") != host_root
            if is_inside and (text := read_proc(process, b"root/etc/resolv.conf")):
                return text
        time.sleep(0.005 + waited / 50)  # the report should precede the container's first lookup
    return b""


def inode_of(process: bytes, name: bytes) -> "tuple[int, int] | None":
    """Return the device and inode of a process's file in /proc; None if the process has ended."""
    try:
        found = posix.stat(b"/proc/" + process + b"/" + name)
    except OSError:
        return None
    return found.st_dev, found.st_ino


def own_sockets(asked: bytes) -> bytes:
    """Return those sockets in ``asked`` that podman holds for this container, as comma-separated inodes.

    podman reserves a container's published ports by binding sockets to them. podman's monitor process,
    conmon, holds these sockets and has the container's id among its arguments. Since podman 5.3, the podman
    process that runs this plugin holds them first. The plugin's other ancestor processes, such as sshd, are
    ignored, because their sockets are unrelated.
    """
    container = posix.environ.get(b"CNI_CONTAINERID", b"")
    callers = podman_ancestors()
    found: set[bytes] = set()
    for process in filter(bytes.isdigit, posix.listdir(b"/proc")):
        if process in callers or container in read_proc(process, b"cmdline").split(b"\0"):
            found.update(socket_inodes(process))
    return b",".join(one for one in asked.split(b",") if one in found) or b"-"


def podman_ancestors() -> set[bytes]:
    """Return the pids of the podman processes among this process's ancestors."""
    found = set()
    process = b"self"
    # /proc/PID/stat reads "PID (NAME) STATE PARENT ...". The loop ends at pid 0, the parent of init.
    while stat := read_proc(process, b"stat"):
        name, _, fields = stat.rpartition(b")")
        if b"podman" in name:
            found.add(process)
        process = fields.split()[1]
    return found


def read_proc(process: bytes, name: bytes) -> bytes:
    """Read a file of a process in /proc; b"" if the process has ended."""
    try:
        file = posix.open(
            b"/proc/" + process + b"/" + name, posix.O_RDONLY | posix.O_NONBLOCK | posix.O_CLOEXEC
        )
        try:
            return posix.read(file, 1 << 16)
        finally:
            posix.close(file)
    except OSError:
        return b""


def socket_inodes(process: bytes) -> "Iterator[bytes]":
    """Yield the inodes of a process's sockets."""
    folder = b"/proc/" + process + b"/fd/"
    try:
        descriptors = posix.listdir(folder)
    except OSError:
        return
    for each in descriptors:
        try:
            target = posix.readlink(folder + each)
        except OSError:  # the process has just closed this descriptor
            continue
        if target.startswith(b"socket:["):
            yield target[8:-1]


def configure_interface(
    wanted: "list[Record]", here: _socket.socket, inside: _socket.socket, namespace: int, ifname: bytes
) -> str:
    """Send the daemon's netlink messages to the kernel. Return an error message, or "" on success.

    The calling thread must be in the container's namespace. meshctl attach uses this function too.
    """
    index = 0
    for tag, value in wanted:
        # Tags: h sends the message on the host, i sends it in the container, and t is like i but ignores
        # errors. d enables IPv6, and g makes the kernel announce the addresses (gratuitous ARP and NA).
        if tag not in b"hitdg":
            continue
        words, message = unpack_netlink_step(value, namespace, index)
        try:
            if tag == b"d":
                set_sysctl(ifname, b"ipv6", b"disable_ipv6", b"0")
            elif tag == b"g":
                set_sysctl(ifname, b"ipv4", b"arp_notify", b"1")
                set_sysctl(ifname, b"ipv6", b"ndisc_notify", b"1")
            else:
                index = send_netlink(here if tag == b"h" else inside, message) or index
        except OSError as error:
            if tag in b"hd" or (tag == b"i" and error.errno != EEXIST):
                return f"{words}: {error.strerror}"
    return ""


def check(config: "dict[str, Any]", raw: bytes) -> bytes:
    """Handle CHECK: ask the daemon whether the container's interface matches the endpoint's record.

    If the daemon is down or starting, compare the interface with the result of the ADD (prevResult) instead.
    Reporting an error would make Nomad destroy the namespace, although the container's traffic still flows.
    """
    path = daemon_socket_path(config)
    _, inside, cookie = enter_container_namespace()
    seen = dict(read_interface_state(inside))
    try:
        return stdout_from_response(call_daemon(path, [*request(raw), (b"K", cookie), *seen.items()]))
    except CniError as error:
        if error.code != AGAIN:
            raise
        try:
            wrong = interface_differences(config["prevResult"], seen)
        except (LookupError, TypeError, AttributeError, ValueError, OSError):
            raise error from None  # there is no usable prevResult
    if wrong:
        raise CniError(DIFFERENT, "; ".join(wrong), "attach the container again")
    return b""


def interface_differences(result: "dict[str, Any]", seen: dict[bytes, bytes]) -> list[str]:
    """List how the container's interface, addresses and routes (``seen``) differ from ADD's ``result``.

    A malformed result raises a built-in exception such as KeyError.
    """
    name = posix.environ[b"CNI_IFNAME"].decode()
    listed = result["interfaces"]
    place = [each.get("name") == name and bool(each.get("sandbox")) for each in listed].index(True)
    told = listed[place]
    if not seen[b"L"]:
        return [f"there is no interface {name}"]
    ((found, attributes),) = parse_netlink_dump(seen[b"L"], 16)
    wrong = [] if int.from_bytes(found[8:12], sys.byteorder) & IFF_UP else [f"{name} is down"]
    if told.get("mac") and attributes[IFLA_ADDRESS].hex(":") != told["mac"].lower():
        wrong.append(f"{name} has MAC {attributes[IFLA_ADDRESS].hex(':')}, not {told['mac']}")
    addresses = {
        (more.get(IFA_ADDRESS), head[1])
        for head, more in parse_netlink_dump(seen[b"A"], 8)
        if head[4:] == found[4:8]
    }
    for each in result["ips"]:
        address, _, length = each["address"].partition("/")
        if each.get("interface") == place and (packed_ip(address), int(length)) not in addresses:
            wrong.append(f"{name} does not have {each['address']}")
    gateways = {
        more.get(RTA_GATEWAY, b"")
        for head, more in parse_netlink_dump(seen[b"R"], 12)
        if (head[1], head[4]) == (0, MAIN_TABLE)
    }
    defaults = [each.get("gw", "") for each in result.get("routes") or () if each["dst"].endswith("/0")]
    missing = [gateway for gateway in defaults if packed_ip(gateway) not in gateways]
    return wrong + [f"the default route via {gateway or name} is missing" for gateway in missing]


def packed_ip(text: str) -> bytes:
    """Convert an IPv4 or IPv6 address to bytes, which are empty if ``text`` is empty."""
    return _socket.inet_pton(_socket.AF_INET6 if ":" in text else _socket.AF_INET, text) if text else b""


def handle_del(config: "dict[str, Any]", raw: bytes) -> bytes:
    """Detach the container. If the daemon is unreachable, queue the request in a file and report success."""
    path = daemon_socket_path(config)
    try:
        answer = call_daemon(path, request(raw))
        if answer[0][0] == b"a" and (seen := optional_namespace_fields()):
            answer = call_daemon(path, [*request(raw), (b"T", b"2"), *seen])
        return stdout_from_response(answer)
    except DaemonNotAnswering:
        queue_request(path, pack_records(request(raw)))
        return b""


def optional_namespace_fields() -> "list[Record]":
    """Return request fields that describe the container's namespace, or [] if it cannot be entered."""
    try:
        _, inside, cookie = enter_container_namespace()
        return [(b"K", cookie), *read_interface_state(inside)]
    except (CniError, OSError):
        return []


def gc(config: "dict[str, Any]", raw: bytes) -> bytes:
    """Remove all attachments that the runtime does not list as valid."""
    return stdout_from_response(call_daemon(daemon_socket_path(config), request(raw)))


def handle_status(config: "dict[str, Any]", raw: bytes) -> bytes:
    """Handle STATUS: ask the daemon whether the network works on this host."""
    try:
        return stdout_from_response(call_daemon(daemon_socket_path(config), request(raw)))
    except DaemonNotAnswering as error:
        raise CniError(LIMITED, error.msg, error.details) from None


COMMANDS = {
    "ADD": add,
    "DEL": handle_del,
    "CHECK": check,
    "GC": gc,
    "STATUS": handle_status,
    "VERSION": version,
}


def undo_add(path: str, raw: bytes) -> None:
    """Undo an ADD with a DEL, which is queued if the daemon does not answer."""
    request_ = request(raw, b"DEL")
    try:
        call_daemon(path, request_)
    except DaemonNotAnswering:
        queue_request(path, pack_records(request_))


def queue_request(path: str, body: bytes) -> None:
    """Write a request to the queue directory, for the daemon to process later.

    The plugin runs as root, but the daemon's user owns the directory. So symlinks must not be followed.
    """
    import time

    folder = path.rpartition("/")[0]
    for each in (folder, f"{folder}/{QUEUE}"):
        try:
            posix.mkdir(each, 0o755)
            above = posix.stat(folder)
            posix.chown(each, above.st_uid, above.st_gid, follow_symlinks=False)
        except FileExistsError:
            pass
    flags = posix.O_RDONLY | posix.O_DIRECTORY | posix.O_NOFOLLOW | posix.O_CLOEXEC
    inside = posix.open(f"{folder}/{QUEUE}", flags)
    owner = posix.fstat(inside)
    name = f"{time.time_ns():020}-{posix.getpid()}"
    flags = posix.O_WRONLY | posix.O_CREAT | posix.O_EXCL | posix.O_NOFOLLOW | posix.O_CLOEXEC
    file = posix.open("." + name, flags, 0o600, dir_fd=inside)
    while body:
        body = body[posix.write(file, body) :]
    posix.fchown(file, owner.st_uid, owner.st_gid)
    posix.fsync(file)
    posix.rename("." + name, name, src_dir_fd=inside, dst_dir_fd=inside)
    posix.fsync(inside)


# --- the daemon ---------------------------------------------------------------------------------------------
def daemon_socket_path(config: "dict[str, Any]") -> str:
    """Return the path of the daemon's socket. Raises CniError."""
    path = config.get("socket", SOCKET)
    if type(path) is not str or path[:1] != "/" or "\0" in path:
        raise CniError(7, f"socket: {path!r} is not an absolute path", f"omit it to use {SOCKET}")
    return path


def request(raw: bytes, command: bytes = b"") -> "list[Record]":
    """Return the fields that every request has: the protocol version, CNI variables and configuration."""
    variables = {k: v for k, v in posix.environ.items() if k[:4] == b"CNI_" and k != b"CNI_PATH"}
    if command:
        variables[b"CNI_COMMAND"] = command
    return [(b"V", PROTOCOL), (b"E", b"\0".join(k + b"=" + v for k, v in variables.items())), (b"C", raw)]


def pack_records(records: "list[Record]") -> bytes:
    """Serialise (tag, value) pairs, each as a one-byte tag, a four-byte big-endian length and the value."""
    return b"".join(tag + len(value).to_bytes(4, "big") + value for tag, value in records)


def call_daemon(path: str, records: "list[Record]") -> "list[Record]":
    """Send a request to the daemon, and return the response's (tag, value) pairs. Raises Silent."""
    body = pack_records(records)
    sock = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM | _socket.SOCK_CLOEXEC)
    sent = False
    try:
        # Use SO_SNDTIMEO so that connect() waits if the daemon's listen backlog is full. With settimeout(),
        # it would fail immediately.
        wait = pack_int(int(ANSWER_S), LONG_BYTES) + bytes(LONG_BYTES)
        sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_SNDTIMEO, wait)
        sock.connect(path)
        sock.settimeout(ANSWER_S)
        sent = True
        head = f"POST /cni HTTP/1.1\r\nHost: meshd\r\nConnection: close\r\nContent-Length: {len(body)}"
        try:  # noqa: SIM105 - importing contextlib would slow the start
            sock.sendall(f"{head}\r\n\r\n".encode() + body)
        except BrokenPipeError:
            pass  # the daemon closed the connection, but may have sent an error response first
        answer = b""
        try:
            while piece := sock.recv(1 << 16):
                answer += piece
        except ConnectionResetError:
            if not answer:
                # Without a response, a reset is an error; after one, it only means that the daemon left input
                # unread.
                raise
    except (BlockingIOError, TimeoutError):
        what = "did not answer" if sent else "is busy: it did not accept the request"
        raise DaemonNotAnswering(f"meshd at {path} {what} within {ANSWER_S:.0f} s", LOOK, sent) from None
    except OSError as error:
        raise DaemonNotAnswering(
            f"meshd is not reachable at {path}: {error.strerror or error}", START, sent
        ) from None
    header, _, body = answer.partition(b"\r\n\r\n")
    found = unpack_records(body)
    status = header[9:12].decode(errors="replace")
    if status == "503":  # the daemon has reached its connection limit (meshd/system/http/server.py)
        raise DaemonNotAnswering(
            f"meshd at {path} is busy: too many concurrent requests", "try again in a moment", False
        )
    if status != "200" or not found or found[-1][0] != b".":
        raise DaemonNotAnswering(f"meshd at {path} sent an incomplete response, status {status}", LOOK, True)
    return found


def unpack_records(body: bytes) -> "list[Record]":
    """Split a response body into (tag, value) pairs. A complete response ends with the tag "." (a dot)."""
    found = []
    while len(body) >= 5:
        end = 5 + int.from_bytes(body[1:5], "big")
        found.append((body[:1], body[5:end]))
        body = body[end:]
    return found


def stdout_from_response(records: "list[Record]") -> bytes:
    """Return the data for standard output, and print any warnings. Raises CniError if the daemon refused."""
    for tag, value in records:
        if tag == b"F":
            code, msg, details = value.decode().split("\0")
            raise CniError(int(code), msg, details)
        if tag == b"w":
            write_stderr(b"meshd: warning: " + value)
        if tag == b"O":
            return value
    return b""


# --- the namespace ------------------------------------------------------------------------------------------
def enter_container_namespace() -> tuple[int, _socket.socket, bytes]:
    """Enter the container's network namespace, and stay in it. Raises CniError.

    Returns the namespace's descriptor, a netlink socket inside it, and its cookie (the kernel's id for it).
    """
    path = posix.environ.get(b"CNI_NETNS", b"")
    if not path:
        raise CniError(
            ENVIRONMENT, "CNI_NETNS: not set", "set it to the path of the container's network namespace"
        )
    shown = path.decode(errors="replace")
    try:
        looked = posix.open(path, posix.O_PATH | posix.O_CLOEXEC)  # O_PATH avoids opening a device or FIFO
        seen = posix.fstat(looked)
        own = posix.stat("/proc/self/ns/net")
        if seen.st_dev != own.st_dev:
            raise CniError(ENVIRONMENT, f"CNI_NETNS: {shown} is not a network namespace")
        if seen.st_ino == own.st_ino:
            raise CniError(ENVIRONMENT, f"CNI_NETNS: {shown} is this host's own network namespace")
        namespace = posix.open(f"/proc/self/fd/{looked}", posix.O_RDONLY | posix.O_CLOEXEC)
        setns(namespace, shown)
        there = netlink()
        return namespace, there, there.getsockopt(_socket.SOL_SOCKET, SO_NETNS_COOKIE, 8)
    except (FileNotFoundError, ProcessLookupError, NotADirectoryError):
        raise CniError(
            UNKNOWN_CONTAINER, f"CNI_NETNS: {shown} does not exist", "the container has exited"
        ) from None
    except OSError as error:
        raise CniError(ENVIRONMENT, f"CNI_NETNS: {shown}: {error.strerror}") from None


def setns(namespace: int, shown: str) -> None:
    """Enter a network namespace. Python before 3.12 has no os.setns, so libc is called directly there."""
    if hasattr(posix, "setns"):
        posix.setns(namespace, CLONE_NEWNET)
        return
    import _ctypes

    process = _ctypes.dlopen(None, 2)  # type: ignore[arg-type]
    function = _ctypes.dlsym(process, "setns")
    if _ctypes.call_function(function, (namespace, CLONE_NEWNET)) != 0:
        raise CniError(
            ENVIRONMENT,
            f"CNI_NETNS: {shown} is not a network namespace, or the plugin is not running as root",
        )


def netlink() -> _socket.socket:
    """Open a netlink socket in the current namespace."""
    sock = _socket.socket(_socket.AF_NETLINK, _socket.SOCK_RAW | _socket.SOCK_CLOEXEC, 0)
    sock.setsockopt(SOL_NETLINK, NETLINK_EXT_ACK, 1)
    sock.setsockopt(SOL_NETLINK, NETLINK_CAP_ACK, 1)
    return sock


def pack_int(value: int, size: int = 4) -> bytes:
    """Pack an integer in host byte order."""
    return value.to_bytes(size, sys.byteorder)


def message(kind: int, flags: int, body: bytes) -> bytes:
    """Pack a netlink message: linux/netlink.h."""
    return pack_int(16 + len(body)) + pack_int(kind, 2) + pack_int(flags, 2) + bytes(8) + body


def read_interface_state(there: _socket.socket) -> "Iterator[Record]":
    """Yield raw netlink replies: the interface CNI_IFNAME (empty if missing), all addresses, all routes."""
    yield b"L", link(there, posix.environ.get(b"CNI_IFNAME", b""))
    yield b"A", request_netlink_dump(there, RTM_GETADDR, 8)
    yield b"R", request_netlink_dump(there, RTM_GETROUTE, 12)


def link(there: _socket.socket, name: bytes) -> bytes:
    """Return the kernel's message about an interface, or b"" if there is no such interface."""
    named = pack_int(5 + len(name), 2) + pack_int(IFLA_IFNAME, 2) + name + bytes(4 - len(name) % 4)
    there.send(message(RTM_GETLINK, 1, bytes(16) + named))
    found = there.recv(1 << 16)
    return found if pack_int(16, 2) == found[4:6] else b""


def request_netlink_dump(there: _socket.socket, kind: int, head_bytes: int) -> bytes:
    """Return the kernel's messages about all links, addresses or routes."""
    there.send(message(kind, 0x301, bytes(head_bytes)))
    found = b""
    kinds = set[int]()
    while not kinds & {2, 3}:  # NLMSG_ERROR, NLMSG_DONE
        piece = there.recv(1 << 16)
        found += piece
        while len(piece) >= 16:
            kinds.add(int.from_bytes(piece[4:6], sys.byteorder))
            piece = piece[(int.from_bytes(piece[:4], sys.byteorder) + 3) & ~3 or 16 :]
    return found


def parse_netlink_dump(reply: bytes, head_bytes: int) -> "Iterator[tuple[bytes, dict[int, bytes]]]":
    """Yield the fixed header and the attributes of each link, address or route in a netlink reply."""
    at = 0
    while len(reply) - at >= 16:
        length = max(int.from_bytes(reply[at : at + 4], sys.byteorder), 16)
        # Skip netlink's control messages, whose types are below 16.
        if int.from_bytes(reply[at + 4 : at + 6], sys.byteorder) >= 16:
            rest = reply[at + 16 + head_bytes : at + length]
            attributes = {}
            while len(rest) >= 4:
                size = max(int.from_bytes(rest[:2], sys.byteorder), 4)
                attributes[int.from_bytes(rest[2:4], sys.byteorder)] = rest[4:size]
                rest = rest[(size + 3) & ~3 :]
            yield reply[at + 16 : at + 16 + head_bytes], attributes
        at += (length + 3) & ~3


def unpack_netlink_step(record: bytes, namespace: int, index: int) -> tuple[str, bytes]:
    """Unpack one of the daemon's configuration steps, and return its description and netlink message.

    The daemon knows neither the interface's ifindex nor the namespace's descriptor, so both are filled in
    here.
    """
    words_end = 6 + int.from_bytes(record[4:6], "big")
    words = record[6:words_end].decode()
    packed = record[words_end:]
    for place, value in ((record[:2], index), (record[2:4], namespace)):
        at = int.from_bytes(place, "big")
        if at:
            packed = packed[:at] + pack_int(value) + packed[at + 4 :]
    return words, packed


def set_sysctl(ifname: bytes, family: bytes, setting: bytes, value: bytes) -> None:
    """Set a sysctl of an interface in the calling thread's network namespace."""
    path = b"/".join((b"/proc/sys/net", family, b"conf", ifname, setting))
    file = posix.open(path, posix.O_WRONLY | posix.O_CLOEXEC)
    posix.write(file, value)
    posix.close(file)


def send_netlink(sock: _socket.socket, packed: bytes) -> int:
    """Send a netlink message, and return the ifindex in the reply, or 0 if it has none. Raises OSError."""
    sock.send(packed)
    answer = sock.recv(1 << 16)
    if int.from_bytes(answer[4:6], sys.byteorder) != 2:
        return int.from_bytes(answer[20:24], sys.byteorder)
    code = -int.from_bytes(answer[16:20], sys.byteorder, signed=True)
    if code:
        words = answer[40:].partition(b"\0")[0] if answer[38:40] == pack_int(1, 2) else b""
        raise OSError(code, words.decode(errors="replace") or posix.strerror(code))
    return 0


if __name__ == "__main__":
    posix._exit(main())
