"""Everything that is specific to Linux, and what other POSIX systems, such as macOS, do instead.

No other module of `paramserver` or `nodes` may use what only Linux has, which
`tests/unit/test_architecture.py` checks. The few functions that the kernels also need are defined in
`paramserver_kernels.operating_system`, because that package cannot import this one.

Both modules run on an SSH host before anything is installed there, so loading them must need only the
standard library. The fallbacks are tested on Linux, with its features hidden, and not yet on macOS.
"""

import contextlib
import ctypes
import fcntl
import glob
import mmap
import os
import platform
import resource
import signal
import socket
import socketserver
import stat
import struct
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

from paramserver_kernels.operating_system import IS_LINUX as IS_LINUX
from paramserver_kernels.operating_system import allowed_cores as allowed_cores
from paramserver_kernels.operating_system import kill_group as kill_group
from paramserver_kernels.operating_system import physical_memory as physical_memory
from paramserver_kernels.operating_system import pin as pin
from paramserver_kernels.operating_system import read_system_file

# Processors

NVIDIA_SMI = ("nvidia-smi", "/usr/lib/wsl/lib/nvidia-smi")  # in WSL 2, it is not always on PATH
NVIDIA_SMI_TIMEOUT = 20.0
INTEL_INTEGRATED_GPU = "0000:00:02.0"
"""The PCI address of the graphics in Intel's processors, which is too slow to get a worker."""
SHARED_MEMORY_PATH = "/dev/shm"
"""Where Linux, and so any container, keeps named shared memory."""
DEVICE_CLASSES = Path("/sys/class")


def lower_thread_priority(niceness: int) -> None:
    """Add ``niceness`` to the calling thread's nice value on Linux.

    Elsewhere the call does nothing, because it would affect the whole process.
    """
    if IS_LINUX:
        thread = threading.get_native_id()
        with contextlib.suppress(OSError):
            current = os.getpriority(os.PRIO_PROCESS, thread)
            os.setpriority(os.PRIO_PROCESS, thread, current + niceness)


def idle_seconds() -> float:
    """Return the time for which the `allowed_cores` have been idle since the machine started."""
    if not IS_LINUX:
        import psutil  # a dependency only on other systems

        return float(psutil.cpu_times().idle)
    names = {f"cpu{core}" for core in allowed_cores()}
    rows = [line.split() for line in read_system_file("/proc/stat").splitlines()]
    return sum(int(row[4]) for row in rows if row[0] in names) / os.sysconf("SC_CLK_TCK")


def apple_chip() -> str:
    """Return the name of a Mac's processor, such as "Apple M2 Pro", or "" on another machine."""
    if platform.system() != "Darwin":
        return ""
    command = ["/usr/sbin/sysctl", "-n", "machdep.cpu.brand_string"]
    try:
        return subprocess.check_output(command, text=True, timeout=10).strip()
    except OSError, subprocess.SubprocessError:
        return f"the chip of {platform.node()}"  # which must not pass for another Mac's


def gpu_counts() -> dict[str, int]:
    """Return the numbers of "amd", "nvidia" and "intel" GPUs that Linux's drivers list."""
    intel = [
        device
        for device in DEVICE_CLASSES.glob("drm/renderD*/device")
        if read_system_file(device / "vendor").strip() == "0x8086"
    ]
    return {
        "amd": len(_amd_gpus()),
        "nvidia": _count_nvidia_gpus(),
        "intel": sum(device.resolve().name != INTEL_INTEGRATED_GPU for device in intel),
    }


def find_gpus() -> tuple[str, list[str] | None]:
    """Return the environment variable that selects this machine's GPUs, and the GPUs' IDs in it.

    An example is ``("CUDA_VISIBLE_DEVICES", ["0", "1"])``. The IDs are None if they are unknown.

    The operating system is asked for the GPUs, because the driver imports no framework.
    """
    gpus = gpu_counts()
    counts = {
        "HIP_VISIBLE_DEVICES": gpus["amd"],  # ROCm also reads the next variable, but prefers this
        "CUDA_VISIBLE_DEVICES": gpus["nvidia"],
        "ZE_AFFINITY_MASK": gpus["intel"],
    }
    for variable in filter(os.environ.__contains__, counts):
        return variable, _visible_gpus(variable)
    ids = {variable: list(range(count)) for variable, count in counts.items()}
    # Only an integrated Radeon has a northbridge's voltage. It counts if it is the only kind of GPU.
    integrated = [i for i, one in enumerate(_amd_gpus()) if any(one.glob("hwmon/*/in1_input"))]
    if "ROCR_VISIBLE_DEVICES" in os.environ and not gpus["nvidia"]:  # Slurm sets it for any vendor
        # HIP renumbers those GPUs.
        ids["HIP_VISIBLE_DEVICES"] = list(range(len(_visible_gpus("ROCR_VISIBLE_DEVICES"))))
    elif len(integrated) < sum(gpus.values()):
        ids["HIP_VISIBLE_DEVICES"] = [i for i in range(gpus["amd"]) if i not in integrated]
    variable = max(sorted(ids), key=lambda name: len(ids[name]))
    return variable, list(map(str, ids[variable])) or None


def _amd_gpus() -> list[Path]:
    """Return the driver's folder for each of AMD's GPUs, in ROCm's order."""
    nodes = DEVICE_CLASSES.glob("kfd/kfd/topology/nodes/*")
    folders = []
    for node in sorted(nodes, key=lambda node: int(node.name)):
        if read_system_file(node / "gpu_id").strip() not in ("", "0"):  # a CPU has the ID 0
            _, _, rest = read_system_file(node / "properties").partition("drm_render_minor ")
            minor, _, _ = rest.partition("\n")
            folders.append(DEVICE_CLASSES / f"drm/renderD{minor}/device")
    return folders


def _visible_gpus(variable: str) -> list[str]:
    """Return the GPU IDs in an environment variable such as ``CUDA_VISIBLE_DEVICES``.

    As in CUDA, the list ends at the first invalid ID.
    """
    names = os.environ[variable].replace(" ", "").split(",")
    return list(takewhile(lambda name: name[:1].isdigit() or name[:4] in ("GPU-", "MIG-"), names))


def _count_nvidia_gpus() -> int:
    """Count NVIDIA's GPUs with ``nvidia-smi``, or else by their device files, which WSL 2 lacks."""
    for program in NVIDIA_SMI:
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            listing = subprocess.check_output(
                [program, "--list-gpus"], stderr=subprocess.DEVNULL, timeout=NVIDIA_SMI_TIMEOUT
            )
            return sum(line.startswith(b"GPU ") for line in listing.splitlines())
    return len(list(Path("/dev").glob("nvidia[0-9]*")))


# Processes

PR_SET_PDEATHSIG = 1  # from Linux's prctl.h
PARENT_POLL_INTERVAL = 0.2
"""Seconds between a process's checks of its parent, on systems without a parent-death signal."""


def die_with_parent() -> None:
    """Have this process killed when its parent exits.

    Linux kills it, even while it is stopped, as soon as the *thread* that created it exits. Elsewhere a
    thread watches the parent process, so a stopped process dies only when it continues.
    """
    if IS_LINUX:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
        return

    def watch(parent: int) -> None:
        while os.getppid() == parent:
            time.sleep(PARENT_POLL_INTERVAL)
        os.kill(os.getpid(), signal.SIGKILL)

    threading.Thread(target=watch, args=[os.getppid()], name="parent", daemon=True).start()


def find_marked(variable: str, value: str) -> list[int]:
    """Return the processes that started with ``variable=value`` in their environment; Linux only."""
    names = filter(str.isdecimal, os.listdir("/proc") if IS_LINUX else ())
    mark = f"{variable}={value}"
    return [
        int(one) for one in names if mark in read_system_file(f"/proc/{one}/environ").split("\0")
    ]


def kill_marked(variable: str, value: str) -> None:
    """Kill the processes that `find_marked` returns."""
    for process in find_marked(variable, value):
        with contextlib.suppress(OSError):
            os.kill(process, signal.SIGKILL)


def child_processes() -> set[int]:
    """Return the IDs of this process's children."""
    if not IS_LINUX:
        import psutil  # a dependency only on other systems

        return {child.pid for child in psutil.Process().children()}
    parent = [str(os.getpid())]
    return {
        int(file.parent.name)
        for file in Path("/proc").glob("[0-9]*/stat")
        if read_system_file(file).rpartition(")")[2].split()[1:2] == parent
    }


def files_being_written() -> set[str]:
    """Return the real paths of the files that this user's processes have open for writing.

    Other systems than Linux do not tell the mode, so there the result has all open files.
    """
    if not IS_LINUX:
        import psutil  # a dependency only on other systems

        processes = psutil.process_iter(["open_files"])
        return {file.path for process in processes for file in process.info["open_files"] or ()}
    paths = set()
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):
            if os.lstat(link).st_mode & stat.S_IWUSR:
                paths.add(os.readlink(link))
    return paths


# Memory

CGROUP_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")
"""The files that hold a container's memory limit in cgroup v2 and in cgroup v1."""
MAP_UNRESERVED = mmap.MAP_NORESERVE
"""The flag without which Linux refuses a copy-on-write mapping that exceeds its memory."""


def memory_limit() -> int:
    """Return the memory in bytes of the machine, or that of this process's container if it is less."""
    limits = [read_system_file(path).strip() for path in CGROUP_LIMITS]  # absent, "max" or a number
    return min([physical_memory(), *(int(limit) for limit in limits if limit.isdecimal())])


def peak_memory() -> int:
    """Return the most bytes that this process has had in physical memory."""
    unit = 1024 if IS_LINUX else 1
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


def limit_memory_growth(size: int) -> None:
    """Let this process's address space grow by at most ``size`` bytes. macOS enforces no such limit.

    Raises:
        ValueError: A lower limit is in force.
    """
    if pages := read_system_file("/proc/self/statm").split():
        limit = int(pages[0]) * mmap.PAGESIZE + size
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))


def volunteer_for_oom_killer() -> None:
    """Ask Linux to kill this process before others if the memory runs out."""
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")


def prefer_huge_pages(memory: mmap.mmap) -> None:
    """Ask for transparent huge pages, which only Linux has."""
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with contextlib.suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)


# Shared memory. Call these functions only if `HAS_MEMFD` is true.

# conda-forge builds Python for old versions of Linux, so it lacks os.memfd_create and these constants
# even where the system has them. Their values are the same on every architecture.
MFD_CLOEXEC = 1
MFD_ALLOW_SEALING = 2
F_ADD_SEALS = 1033
F_GET_SEALS = 1034
F_SEAL_SEAL = 1
F_SEAL_SHRINK = 2
F_SEAL_GROW = 4
SEALS = F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL

_LIBC = ctypes.CDLL(None, use_errno=True)
HAS_MEMFD = IS_LINUX and hasattr(_LIBC, "memfd_create")
"""False on systems other than Linux, and with a glibc older than 2.27."""


def _empty_memfd(name: str) -> int:
    """Return the descriptor of a new, unsealed file in memory, or raise OSError."""
    descriptor: int = _LIBC.memfd_create(os.fsencode(name), MFD_CLOEXEC | MFD_ALLOW_SEALING)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor


def create_memfd(name: str, size: int) -> tuple[int, mmap.mmap]:
    """Return the descriptor and the mapping of a new file in memory, or raise OSError.

    The file is sealed, so that nobody can shrink it while another process is reading.
    """
    descriptor = _empty_memfd(name)
    try:
        os.ftruncate(descriptor, size)
        fcntl.fcntl(descriptor, F_ADD_SEALS, SEALS)
        return descriptor, mmap.mmap(descriptor, size)
    except BaseException:
        os.close(descriptor)
        raise


@contextlib.contextmanager
def open_memfd(process: int, descriptor: int) -> Iterator[int]:
    """Yield a descriptor of our own for a file that another process got from `create_memfd`.

    Raises:
        OSError: The file cannot be opened.
        ValueError: It is not sealed.
    """
    opened = os.open(f"/proc/{process}/fd/{descriptor}", os.O_RDWR | os.O_CLOEXEC)
    try:
        if fcntl.fcntl(opened, F_GET_SEALS) & SEALS != SEALS:
            raise ValueError(f"file {descriptor} of process {process} is not sealed")
        yield opened
    finally:
        os.close(opened)


def allocate_pages(descriptor: int, start: int, length: int) -> None:
    """Allocate the memory for a range of a memfd's bytes, or raise OSError."""
    os.posix_fallocate(descriptor, start, length)


def free_pages(memory: mmap.mmap, start: int, length: int) -> None:
    """Give the memory of a range of a mapped memfd's bytes back to the system."""
    memory.madvise(mmap.MADV_REMOVE, start, length)


# Files


def read_ahead(descriptor: int) -> None:
    """Ask Linux to start reading a whole file into the page cache."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_WILLNEED)


def sync_to_disk(descriptor: int) -> None:
    """Make a file or a directory survive a power failure, or raise OSError."""
    os.fsync(descriptor)
    # Unlike Linux, macOS leaves the data in the drive's cache, from which it is written in any order.
    if hasattr(fcntl, "F_FULLFSYNC"):
        with contextlib.suppress(OSError):  # network file systems lack the command
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)


SOCKET_DIRECTORY = "/tmp"
"""Where `publish` puts its sockets. TMPDIR could exceed macOS's limit of 104 bytes for their paths."""
READ_TIMEOUT = 5.0
"""Seconds that `read_published` waits for a socket."""


@contextlib.contextmanager
def publish(name: str, content: bytes) -> Iterator[str]:
    """Offer ``content`` to this user's processes, and yield the path to pass to `read_published`.

    The content never reaches a disk, and disappears with this process. On Linux, it is in a memfd,
    which only the same user and root may open. Elsewhere a thread serves it on a private Unix socket.
    """
    if HAS_MEMFD:
        with open(_empty_memfd(name), "wb", buffering=0) as file:
            file.write(content)
            yield f"/proc/{os.getpid()}/fd/{file.fileno()}"
        return
    path = f"{SOCKET_DIRECTORY}/{name}-{os.urandom(8).hex()}"

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError):  # the reader has given up
                self.request.sendall(content)

    with contextlib.ExitStack() as stack:
        server = socketserver.UnixStreamServer(path, Handler, bind_and_activate=False)
        stack.enter_context(server).server_bind()
        stack.callback(Path(path).unlink, missing_ok=True)
        os.chmod(path, 0o600)  # nobody can connect before the socket listens
        server.request_queue_size = socket.SOMAXCONN
        server.server_activate()
        threading.Thread(target=server.serve_forever, args=[0.1], name=name, daemon=True).start()
        stack.callback(server.shutdown)
        yield path


def read_published(name: str, path: str) -> bytes:
    """Return what a process offers with `publish`.

    Raises:
        PermissionError: The process belongs to another user.
        TimeoutError: It is stopped.
        OSError: It has exited.
    """
    if path.startswith("/proc/"):
        if not os.readlink(path).startswith(f"/memfd:{name}"):  # another process has got its ID
            raise FileNotFoundError(f"{path} is not {name}")
        return Path(path).read_bytes()
    status = os.lstat(path)
    if status.st_uid != os.geteuid():  # anybody can take the name once it is free
        raise PermissionError(f"{path} belongs to user {status.st_uid}")
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(READ_TIMEOUT)
        try:
            connection.connect(path)
        except ConnectionRefusedError:  # a killed process has left its socket behind
            if Path(path).is_socket():
                os.unlink(path)
            raise
        with connection.makefile("rb") as reply:
            return reply.read()


# Sockets

MAX_ABSTRACT_NAME_LENGTH = 107
"""The longest address of a Unix socket on Linux, in bytes."""
KEEPALIVE_OPTIONS = (
    "TCP_KEEPIDLE" if IS_LINUX else "TCP_KEEPALIVE",
    "TCP_KEEPINTVL",
    "TCP_KEEPCNT",
)
"""The names of TCP's options for the idle time, and for the interval and the number of the probes."""


def abstract_address(name: str) -> bytes | None:
    """Return the address of a Unix socket in Linux's abstract namespace, or None if it has none."""
    address = b"\0" + name.encode()
    return address if IS_LINUX and len(address) <= MAX_ABSTRACT_NAME_LENGTH else None


def peer_credentials(connected: socket.socket) -> tuple[int, int]:
    """Return the process ID and the user ID of the other end of an abstract socket.

    The process ID is 0 if that end is in another PID namespace.
    """
    credentials = connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    process, user, _ = struct.unpack("3i", credentials)
    return process, user


def owns_tcp_socket(local: tuple[str, int], remote: tuple[str, int]) -> bool:
    """Return True if a process of this user holds the TCP socket from ``local`` to ``remote``.

    Both are an IP address and a port. The socket of an IPv4 connection may be one for IPv6.
    """
    ends = [(local, remote)]
    if ":" not in local[0]:
        ends.append(((f"::ffff:{local[0]}", local[1]), (f"::ffff:{remote[0]}", remote[1])))
    if not IS_LINUX:
        import psutil  # a dependency only on other systems

        # macOS shows the sockets of all processes only to root. A client is mostly a recent process.
        for process_id in reversed(psutil.pids()):
            with contextlib.suppress(psutil.Error):
                process = psutil.Process(process_id)
                sockets = process.net_connections() if process.uids()[1] == os.geteuid() else ()
                if any((one.laddr, one.raddr) in ends for one in sockets):
                    return True
        return False
    for pair in ends:
        table = read_system_file(f"/proc/self/net/{'tcp6' if ':' in pair[0][0] else 'tcp'}")
        wanted = " ".join(map(_in_socket_table, pair))
        for row in (line.split() for line in table.splitlines() if wanted in line):
            if row[9] != "0":  # a closed socket has no inode, and may be listed as root's
                return int(row[7]) == os.geteuid()
    return False


def _in_socket_table(address: tuple[str, int]) -> str:
    """Format an IP address and a port as /proc/net/tcp does, such as "0100007F:1B58"."""
    host, port = address
    packed = socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)
    return "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", packed)) + f":{port:04X}"


def bindable_interfaces() -> list[str]:
    """Return the names that `bind_to_interface` accepts, which are none except on Linux."""
    with contextlib.suppress(OSError):  # a sandbox may forbid the listing
        return [name for _, name in socket.if_nameindex() if IS_LINUX]
    return []


def bind_to_interface(sock: socket.socket, interface: str) -> None:
    """Make a socket use only one network interface, or raise OSError."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())


def interface_bytes() -> dict[str, tuple[int, int]]:
    """Return the bytes that each network interface but loopback has received and sent, by its name."""
    if not IS_LINUX:
        import psutil  # a dependency only on other systems

        counters = psutil.net_io_counters(pernic=True).items()
        totals = {name: (one.bytes_recv, one.bytes_sent) for name, one in counters}
    else:
        rows = [
            line.replace(":", " ").split()
            for line in read_system_file("/proc/net/dev").splitlines()[2:]
        ]
        totals = {row[0]: (int(row[1]), int(row[9])) for row in rows}
    return {name: total for name, total in totals.items() if name not in ("lo", "lo0")}


def set_receive_low_watermark(sock: socket.socket, size: int) -> None:
    """Ask Linux to report a TCP socket as readable only once ``size`` bytes wait, or it has closed."""
    if IS_LINUX:
        with contextlib.suppress(OSError):  # the socket is closed, or a sandbox lacks the option
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)


def unacknowledged_bytes(sock: socket.socket) -> int:
    """Return the bytes in a socket's send buffer, or 0 if the system does not tell."""
    if IS_LINUX:
        with contextlib.suppress(OSError, ValueError):  # the socket is closed
            count = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4))
            return int.from_bytes(count, sys.byteorder)
    return 0


def keep_alive(connection: socket.socket, idle: int, interval: int, probes: int) -> None:
    """Make a TCP connection fail after ``idle`` silent seconds and ``probes`` unanswered probes.

    The probes are ``interval`` seconds apart.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in zip(KEEPALIVE_OPTIONS, (idle, interval, probes), strict=True):
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
