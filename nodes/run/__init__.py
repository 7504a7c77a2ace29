"""The parts of a run that built-in models and scripts share. It knows no model and no framework.

`nodes.builtin.driver` builds the run of a recipe on this package, and `nodes.frameworks.driver` builds
the run of a script. Start reading at `settings`, and then read `session`.

    settings        the configuration keys that every run has
    session         takes a run from its settings to its result
    session_thread  runs a session on a background thread, for the Python API
    peers           plans the commands of the peers that a run starts
    hosts           places those peers on the hosts of ``--on ssh``
    ssh/            hands a run to those hosts, and reaches it there
    launched        trains on peers that the run has started
    joined          trains on an existing cluster
    resume          restores the settings from a checkpoint, and checks what the user has changed
    auto_resume     decides whether ``--resume auto`` starts a run, resumes it, or finds it finished
    options         converts between command-line options and settings
    variables       the environment variables that ``--env`` sends to the peers
    remote_output   keeps a run's directory in an object store
    cache           a machine's size-bounded cache of datasets and of projects' snapshots
    locations       the names of a run's input files, and the parsing of paths
    progress_bar    shows the progress of a slow stage outside training
    sampling        deterministic shuffling and sampling
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from nodes.run.auto_resume import AUTO, finished_result, resume_source
    from nodes.run.cache import (
        NESTED_SIZE_FILE,
        TEMPORARY_PREFIX,
        Cache,
        Reservation,
        private_cache,
    )
    from nodes.run.detached.downloading import Download, read_result
    from nodes.run.detached.handle import ClusterRun, DetachedRun, OpenRun, Receiver
    from nodes.run.detached.inputs import (
        DATA_PREFIX,
        InputFiles,
        RunInputs,
        StoredInputs,
        checkpoint_files,
        inputs_for_hosts,
        submit,
    )
    from nodes.run.detached.marker import MARKER_FILE, awaits_files, final_state, read_marker
    from nodes.run.detached.output import DriverOutput, OutputReader
    from nodes.run.detached.process import drive_on_host, run_driver
    from nodes.run.detached.successor import Successor
    from nodes.run.detached.watcher import RunWatcher
    from nodes.run.joined import existing_cluster
    from nodes.run.launched import LaunchedPeers, driver_config
    from nodes.run.locations import (
        ARRAYS_FILE,
        FRAME_FILES,
        RECIPE_FILE,
        RECIPE_HEADER,
        SAVED_DATA_FILES,
        parse_path,
        sanitize_name,
    )
    from nodes.run.options import (
        PEER_KEYS,
        check_no_counts,
        count_options,
        expand_ranges,
        join_options,
        non_default_keys,
        resume_options,
    )
    from nodes.run.peers import (
        Peers,
        check_reserved_gpus,
        count_script_workers,
        peer_config,
        plan_peers,
        with_peer_per_gpu,
        with_peers,
    )
    from nodes.run.progress_bar import REDRAW_INTERVAL, Progress, show_transfer
    from nodes.run.remote_output import RemoteOutput, open_run, upload_run
    from nodes.run.resume import (
        check_fixed_keys,
        describe_changes,
        flatten,
        load_resume,
        restorable_keys,
        restore_settings,
        stored_settings,
        without_counts,
    )
    from nodes.run.sampling import (
        AUGMENTATION_STREAM,
        BLOCK_ORDER_STREAM,
        EPOCH_STREAM,
        FIT_SAMPLE_STREAM,
        SCATTER_STREAM,
        TEST_SPLIT_STREAM,
        VALIDATION_SPLIT_STREAM,
        WEIGHTS_STREAM,
        example_words,
        permutation,
        random_words,
        sample_with_replacement,
        shuffle,
    )
    from nodes.run.session import STOPPED_EARLY, Session, record_outcome
    from nodes.run.session_thread import (
        Callback,
        SessionRun,
        handle_signals,
        reraise_signal,
        run_in_thread,
    )
    from nodes.run.settings import (
        AUTH_FILE,
        CheckpointConfig,
        RunSettings,
        RunTrainConfig,
        TrackingConfig,
        check_protected_keys,
        make_absolute,
    )
    from nodes.run.ssh.connection import SshRun
    from nodes.run.ssh.membership import add_host, remove_host, survey_new_host
    from nodes.run.ssh.record import RunRecord, find_records
    from nodes.run.ssh.submitting import choose_driver, for_hosts
    from nodes.run.variables import (
        announce_variables,
        describe_dropped_variables,
        read_variables,
        sent_variables,
    )
else:
    __getattr__ = lazy_exports(__name__)
