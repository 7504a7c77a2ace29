"""Configuration: what users set for a peer, and the specifications that peers exchange.

This package loads and validates settings but starts nothing. The keys of a recipe's data, model and
training are declared in `nodes`, which loads them with the functions here.

    sections          the keys ``cluster``, ``device`` and ``status``; start reading here
    launch            the keys ``launch``, for cluster managers
    loading           loads a configuration from a file, the environment and the command line
    layers            merges those sources, and remembers where each value came from
    fields            finds a model's field by its key, and parses text for that field
    documents         reads and writes TOML and JSON
    error_messages    words validation errors for users
    untrusted         validates documents that other processes wrote
    address           parses network addresses
    secrets           finds, creates and reads the cluster's secret, and credential files
    access            access roles, and the credentials that grant them
    keyring           follows the secret file while a process runs, so that the secret can be rotated
    spec/             the specifications of tables, optimizers and runs
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.config.access import (
        CREDENTIAL_FORMAT,
        CREDENTIAL_NAME_PATTERN,
        AccessRole,
        ClientCredential,
        Endorsement,
        Grant,
    )
    from paramserver.config.address import (
        EnsembleAddress,
        check_join,
        is_loopback,
        is_peer_address,
        is_tunneled,
        join_address,
        parse_address,
        split_address,
        tunneled_host,
    )
    from paramserver.config.documents import (
        MAX_DOCUMENT_BYTES,
        Key,
        is_deeper,
        leaves,
        parse_document,
        parse_toml,
        read_document,
        split_key,
        to_toml,
        toml_value,
    )
    from paramserver.config.error_messages import format_first_error
    from paramserver.config.fields import annotation_at, list_keys, parse_text, section_at
    from paramserver.config.keyring import (
        MAX_SECRETS,
        ClusterSecret,
        Keyring,
        accepted_secrets,
        describe_secrets,
        fingerprint,
        read_private_file,
    )
    from paramserver.config.launch import (
        MIN_PEER_BYTES,
        KubernetesConfig,
        LaunchConfig,
        SparkConfig,
        SshConfig,
        check_host,
    )
    from paramserver.config.layers import (
        COMMAND_LINE,
        DEFAULT,
        merge_flags,
        to_options,
        without_sets,
    )
    from paramserver.config.loading import LoadedConfig, find_override, list_values, load
    from paramserver.config.manager_names import ManagerName
    from paramserver.config.secrets import (
        StatusTokens,
        create_secret_file,
        default_secret_file,
        read_credential,
        read_default_secret,
        read_secret,
        read_status_tokens,
        write_credential,
    )
    from paramserver.config.sections import (
        DEFAULT_TIMEOUT,
        MAX_MICROBATCHES,
        ClusterConfig,
        DeviceConfig,
        FilePath,
        PeerConfig,
        PositiveInt,
        Seconds,
        Section,
        StatusConfig,
        Text,
        TlsConfig,
        ZooKeeperConfig,
        expand_path,
        field_error,
        parse_size,
        reject_credentials,
    )
    from paramserver.config.spec.clipping import clip_factor, global_norm
    from paramserver.config.spec.dtypes import PackedArray, find_nan, packed_layout, packed_size
    from paramserver.config.spec.metrics import (
        MAX_METRIC_NAME_CHARS,
        METRIC_LIMIT,
        MetricLimit,
        MetricName,
        Sums,
        encoded_size,
    )
    from paramserver.config.spec.models import Fraction, FrozenModel, format_spec_error
    from paramserver.config.spec.rates import (
        MAX_RATE,
        MAX_SAFE_INTEGER,
        CosineDecay,
        RateValue,
        rate_at,
    )
    from paramserver.config.spec.reduction import SumTree, children, is_subtree, subtrees
    from paramserver.config.spec.rows import (
        DEFAULT_ROW_SLICES,
        KEY_BYTES,
        LIBRARY_ROWS,
        MAX_DIM,
        MAX_PUSH_BYTES,
        MAX_SPARSE_TABLES,
        Ids,
        Keys,
        RowBlock,
        Rows,
        RowsSpec,
        SparseOptimizer,
        SparseOptimizerName,
        SparseTableName,
        add_blocks,
        coalesce,
        distinct_keys,
        ids_of,
        initial_rows,
        keys_of,
        merge_blocks,
        put_rows,
        read_blocks,
        slice_offsets,
    )
    from paramserver.config.spec.run import (
        BATCH_NORM_EXAMPLES,
        MAX_ATTEMPTS,
        MAX_EPOCHS,
        MAX_EXAMPLES,
        MAX_LOCAL_STEPS,
        MAX_WEIGHT,
        MIN_LOCAL_STEPS,
        OVERFLOW_LOSS,
        RECIPE_TASK,
        SCRIPT_TASK,
        Attempt,
        Count,
        EarlyStoppingSpec,
        Mode,
        Phase,
        PretrainedLayer,
        RunSpec,
        ScriptRunSpec,
        StoredRunSpec,
        TableRunSpec,
        TaskKind,
        WorkerScope,
        check_metric_mode,
        parse_run_spec,
    )
    from paramserver.config.spec.shapes import (
        MAX_DEPTH,
        MAX_LAYOUT_BYTES,
        SEQUENCE_TAGS,
        Shape,
        Shapes,
        check_shapes,
        index_path,
        key_path,
        shapes_by_path,
    )
    from paramserver.config.spec.slicing import (
        BATCH_BYTES,
        FRAGMENTS,
        ITEMSIZE,
        MAX_SLICES,
        MIN_SLICE_BYTES,
        MIN_SPREAD_BYTES,
        async_multiple_for,
        slice_multiple_for,
    )
    from paramserver.config.spec.table import (
        DEFAULT_DENSITY,
        FOLDER_PATTERN,
        MAX_TABLE_MICROBATCHES,
        MOMENTUM_OPTIMIZERS,
        RESERVED_COPIES,
        RUN_TABLE_SUFFIX,
        CodecName,
        Combine,
        Compression,
        Hyperparameters,
        Limit,
        Optimizer,
        OptimizerPhase,
        TableSpec,
        check_table_name,
        optimizer_spec,
        parse_table_spec,
        shadow_bytes,
    )
    from paramserver.config.spec.window import Window
    from paramserver.config.untrusted import parse_strict
else:
    __getattr__ = lazy_exports(__name__)
