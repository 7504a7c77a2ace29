"""Small building blocks that every other package may import.

These modules import only `paramserver.errors`, `paramserver.operating_system` and each other. They
contain no protocol and no configuration key. Each stands alone; `timing` is the one to read first.

    timing            the timeouts and intervals of all protocols, and how they relate
    clock             a clock that leaves out the pauses of this process
    waiting, loop     backoff, conditions and task cancellation; running the event loop
    busy_wait         decides when a short wait polls instead of sleeping
    serial_executor   a thread that runs an event loop's blocking calls in order
    threads           threads for blocking calls
    identity          the names and incarnations of peers
    hosts             DNS lookups and TCP connections
    files             atomic writes, file modes, and reads that cannot hang on special files
    text_encodings    the encoding of a user's text file
    formats           the versions of stored formats, and the refusal of newer ones
    lakehouse         recognizes Delta, Hudi and Iceberg tables, and reads the log of a Spark stream
    arrays, spans     aligned float32 arrays; half-open ranges of indices
    counts            counts that can be stored exactly, and their mean and maximum
    watchdog          notices that a thread makes no progress
    wording           formatting of text for users, and output to stderr
    line_writer       console output that never blocks
    json_documents    JSON encoding of status documents
    csv_rows          CSV whose text stays text in a spreadsheet
    extras            imports of optional dependencies
    package_names     checks that ``import nodes`` finds this project's package
    spark_errors      shortens Spark's stack traces to one line
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.base.arrays import (
        Doubles,
        Floats,
        address_of,
        aligned,
        common_length,
        numpy_dtype,
        to_builtin,
        to_scalar,
        uninitialized,
    )
    from paramserver.base.busy_wait import BusyWait
    from paramserver.base.clock import Clock, PauseAwareClock
    from paramserver.base.counts import Count, MeanAndMax
    from paramserver.base.csv_rows import escape_formula, format_csv_row
    from paramserver.base.extras import import_optional
    from paramserver.base.files import (
        PRIVATE,
        content_hash,
        keep_access,
        open_atomic,
        open_file,
        pipe_with,
        private_opener,
        regular_file_size,
        write_atomic,
        writers_mode,
    )
    from paramserver.base.formats import StoredFormat, migrated
    from paramserver.base.hosts import (
        connect_to,
        is_own_host,
        local_address,
        reachable_address,
        resolve_host,
    )
    from paramserver.base.identity import (
        ChainOwner,
        Consistency,
        PeerId,
        name_on_destination,
        name_on_host,
        new_identity,
        secret_file_name,
        stable_name,
    )
    from paramserver.base.json_documents import encode_json
    from paramserver.base.lakehouse import (
        LOG_FOLDERS,
        committed_files,
        find_tables,
        table_refusal,
    )
    from paramserver.base.line_writer import LineWriter, nonblocking_echo
    from paramserver.base.loop import TERMINATION_SIGNALS, run_loop
    from paramserver.base.package_names import (
        INSTALL_ROOT,
        check_nodes_package,
        check_script_directory,
        foreign_owner,
        safe_path,
    )
    from paramserver.base.serial_executor import SerialExecutor
    from paramserver.base.spans import Span
    from paramserver.base.spark_errors import describe_failure, translate_spark_errors
    from paramserver.base.text_encodings import decode_text, find_encoding
    from paramserver.base.threads import call_in_daemon_thread, call_in_thread
    from paramserver.base.timing import (
        DIAL_BACK_TIMEOUT,
        DISCONNECT_GRACE_HEARTBEATS,
        ENSEMBLE_KEEPALIVE_FRACTION,
        ENSEMBLE_VALIDITY_FRACTION,
        EVICTION_TIMEOUT_FRACTION,
        FAILURE_TIMEOUT,
        FORGET_FAILED_DIAL_AFTER,
        HEARTBEAT_TIMEOUT_FRACTION,
        HEARTBEATS_PER_TIMEOUT,
        HEDGE_DELAY,
        HOLDER_RENEWAL_FRACTION,
        IDLE_TIMEOUT_FRACTION,
        KEEPALIVE_FRACTION,
        LEAVE_TIMEOUT,
        LIVENESS_CHECKS_PER_TIMEOUT,
        LONG_POLL_FRACTION,
        MAP_REPLY_TIMEOUT,
        MAX_FAILED_TRANSFERS,
        MAX_MAP_LAG,
        MAX_MISSED_CHECKS,
        MAX_RECONNECT_DELAY,
        MAX_RETRY_DELAY,
        MIN_DISCONNECT_GRACE,
        MIN_FAILURE_TIMEOUT,
        MIN_IDLE_TIMEOUT,
        MIN_RECONNECT_DELAY,
        MIN_REPORT_INTERVAL,
        MIN_RETRY_DELAY,
        MIN_STORE_CONNECT_TIMEOUT,
        MIN_TIMEOUT,
        MIN_TRANSFER_RATE,
        NEW_LEADER_HEALTH_DELAY,
        PATIENCE,
        POLL_INTERVAL,
        PREDECESSOR_POLL_FRACTION,
        PREDECESSOR_WAIT_SESSIONS,
        PROBE_INTERVAL,
        PROBE_TIMEOUT,
        PROBLEM_GRACE,
        RECONNECT_BACKOFF_FRACTION,
        REFUSED_BACKOFF_FRACTION,
        REJOIN_GRACE,
        REREGISTER_TIMEOUT,
        ROW_REPORT_INTERVAL,
        SESSION_TIMEOUT,
        SESSION_TIMEOUT_FRACTION,
        SLOW_LINK_GRACE,
        STORE_CONNECT_TIMEOUT_FRACTION,
        STORE_POLL_INTERVAL,
        STORE_POLL_PEERS,
        STORE_REPLY_TIMEOUT_FRACTION,
        STORE_RETRY_DELAY,
        STORE_RETRY_SESSIONS,
        STRAGGLER_FACTOR,
        SUSPECT_AFTER_REFUSED,
        SUSPECT_LEADER_AFTER_REFUSED,
        VALIDITY_FRACTION,
        report_interval,
    )
    from paramserver.base.waiting import (
        Backoff,
        Notifier,
        RootCauseTaskGroup,
        Wakeup,
        cancel_and_wait,
        gather_or_cancel,
        hedged_request,
        in_background,
        precise_clock,
        root_cause,
        thread_clock,
    )
    from paramserver.base.watchdog import Stall, Watchdog, user_frames
    from paramserver.base.wording import (
        announce,
        describe_repeated,
        describe_shortfall,
        did_you_mean,
        draw_status,
        echo,
        escape_controls,
        format_age,
        format_bytes,
        format_columns,
        format_rate,
        join_first,
        mute_announcements,
        mute_notes,
        only_warnings,
        pluralize,
        record_echo,
        redirect_echo,
        replace_in_echo,
        suppress_echo,
        unused_name,
    )
else:
    __getattr__ = lazy_exports(__name__)
