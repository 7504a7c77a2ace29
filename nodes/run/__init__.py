"""The parts of a run that built-in models and scripts share. It knows no model and no framework.

`nodes.builtin.driver` builds the run of a recipe on this package, and `nodes.frameworks.driver` builds
the run of a script. Start reading at `settings`, and then read `driver.session`.

    settings        the configuration keys that every run has
    options         converts between command-line options and settings
    variables       the environment variables that ``--env`` sends to the peers
    locations       the names of a run's input files, and the parsing of paths
    progress_bar    shows the progress of a slow stage outside training
    sampling        deterministic shuffling and sampling
    driver/         gets a cluster, and takes a run from its settings to its result
    detached/       hands a run to a driver on another machine, and follows it from this one
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from nodes.run.detached.downloading import Download, read_result
    from nodes.run.detached.handle import ClusterRun, DetachedRun, OpenRun, ProjectWriter
    from nodes.run.detached.inputs import (
        DATA_PREFIX,
        InputFiles,
        RunInputs,
        StoredInputs,
        checkpoint_files,
        inputs_for_hosts,
    )
    from nodes.run.detached.marker import MARKER_FILE, awaits_files, final_state, read_marker
    from nodes.run.detached.origin import RunOrigin
    from nodes.run.detached.output import DriverOutput, OutputReader, quote_remote
    from nodes.run.detached.process import drive_on_host, run_driver
    from nodes.run.detached.ssh.connection import SshRun
    from nodes.run.detached.ssh.ending import delete_from_hosts, require_idle, stop_by_signal
    from nodes.run.detached.ssh.membership import add_host, remove_host, survey_new_host
    from nodes.run.detached.ssh.record import RunRecord, find_records
    from nodes.run.detached.ssh.submitting import choose_driver, for_hosts
    from nodes.run.detached.successor import Successor
    from nodes.run.detached.watcher import RunWatcher
    from nodes.run.driver.auto_resume import AUTO, finished_result, resume_source
    from nodes.run.driver.hosts import plan_templates
    from nodes.run.driver.joined import existing_cluster
    from nodes.run.driver.launched import LaunchedPeers, driver_config
    from nodes.run.driver.peers import (
        Peers,
        check_reserved_gpus,
        count_script_workers,
        peer_config,
        plan_peers,
        with_peer_per_gpu,
        with_peers,
    )
    from nodes.run.driver.remote_output import RemoteOutput, open_run, upload_run
    from nodes.run.driver.resume import (
        check_fixed_keys,
        describe_changes,
        flatten,
        load_resume,
        restorable_keys,
        restore_settings,
        stored_settings,
        without_counts,
    )
    from nodes.run.driver.session import STOPPED_EARLY, Session, record_outcome
    from nodes.run.driver.session_thread import (
        Callback,
        SessionRun,
        handle_signals,
        reraise_signal,
        run_in_thread,
    )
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
    from nodes.run.progress_bar import REDRAW_INTERVAL, ProgressMeter, show_transfer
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
    from nodes.run.settings import (
        AUTH_FILE,
        CheckpointConfig,
        LocalSteps,
        RunSettings,
        RunTrainConfig,
        TrackingConfig,
        check_protected_keys,
        make_absolute,
    )
    from nodes.run.variables import (
        announce_variables,
        describe_dropped_variables,
        read_variables,
        sent_variables,
    )
else:
    __getattr__ = lazy_exports(__name__)
