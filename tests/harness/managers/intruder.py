"""What another user of a machine can get from a run. It uses only the standard library.

``python intruder.py UID FOLDER...`` prints that user's ports by their protection, and those of that
user's files that this process can read or change.
"""

import contextlib
import http.client
import json
import os
import re
import socket
import ssl
import subprocess
import sys
from pathlib import Path

TIMEOUT = 30.0


def listening_addresses(uid: int) -> list[tuple[str, int]]:
    table = subprocess.check_output(["/usr/bin/ss", "-Hltne"], text=True)
    found = re.findall(rf"LISTEN +\d+ +\d+ +(\S+):(\d+) .* uid:{uid} ", table)
    return [(host.strip("[]").replace("*", "localhost"), int(port)) for host, port in found]


def needs_token(host: str, port: int, path: str) -> bool:
    with contextlib.closing(http.client.HTTPConnection(host, port, TIMEOUT)) as connection:
        connection.request("GET", path)
        return connection.getresponse().status == http.HTTPStatus.UNAUTHORIZED


def needs_certificate(host: str, port: int) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with context.wrap_socket(socket.create_connection((host, port), TIMEOUT)) as connection:
        try:  # in TLS 1.3, the server refuses a client after the client's handshake has ended
            connection.recv(1)
        except ssl.SSLError as error:
            return error.reason == "TLSV13_ALERT_CERTIFICATE_REQUIRED"
    return False


def protection(host: str, port: int) -> str:
    with contextlib.suppress(OSError):
        if needs_certificate(host, port):
            return "certificate"
    with contextlib.suppress(OSError, http.client.HTTPException):
        if all(needs_token(host, port, path) for path in ("/status", "/events", "/metrics")):
            return "token"
    return "none"


def is_exposed(path: Path, uid: int) -> bool:
    try:
        is_owned = path.stat().st_uid == uid
    except OSError:
        return False
    is_readable = path.is_file() and os.access(path, os.R_OK)
    return is_owned and (is_readable or os.access(path, os.W_OK))


def main(uid: int, folders: list[str]) -> None:
    found: dict[str, list[str]] = {"certificate": [], "token": [], "none": [], "files": []}
    for host, port in listening_addresses(uid):
        found[protection(host, port)].append(f"{host}:{port}")
    for folder in folders:
        for parent, directories, files in os.walk(folder):
            paths = [Path(parent, name) for name in directories + files]
            found["files"] += [str(path) for path in paths if is_exposed(path, uid)]
    print(json.dumps(found))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
