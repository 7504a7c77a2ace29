"""Converts the documents that describe runs and tables."""

from __future__ import annotations

import math

from paramserver.migrations.settings import Document, count_minibatches, migrate_settings

OLD_FOLDER_LABEL = "(?:-version[0-9]+)?"
"""Matches what follows the step in the name of a live model's checkpoint."""
_REMOVED_STATE = {
    "diloco": "DiLoCo has been removed: the run goes on with local steps, without its outer momentum",
    "downpour": 'the mode "downpour" has been removed: the run goes on with deltas, and its '
    "optimizer starts anew on the workers",
    "follow": "live models have been removed: the run goes on as an ordinary one, without its "
    "versions, and its data is the first file that it has followed",
}


def migrate_manifest(manifest: Document) -> None:
    """Convert a checkpoint's manifest, and set its ``notice`` if some of its state is ignored."""
    manifest.pop("parent", None)
    manifest.pop("version", None)
    if manifest.get("run") is None:
        return
    spec = manifest["run"]["spec"]
    progress = manifest["run"]["progress"]
    feature = _removed_feature(spec)
    if feature is not None:
        manifest["notice"] = _REMOVED_STATE[feature]
    if spec["task"] == "script":
        progress.setdefault("warnings", [])
    else:
        _migrate_progress(progress, spec)
    _migrate_spec(spec)
    manifest["spec"] = spec["table"]
    if manifest["format"].endswith(("/13", "/14")):
        _unscale_rate(progress, spec)


def _unscale_rate(progress: Document, spec: Document) -> None:
    """Divide an operator's learning rate by the factor of Adam's deltas, which it has included."""
    is_adam = (spec.get("local_optimizer") or {}).get("name") in ("adam", "adamw")
    if is_adam and spec["table"]["consistency"] != "bsp" and progress["learning_rate"]:
        progress["learning_rate"] /= min(math.sqrt(spec["workers"]), 4)


def _removed_feature(spec: Document) -> str | None:
    """Return the key in `_REMOVED_STATE` of the feature that a run has used, if any."""
    if spec.get("diloco") or spec.get("uses_diloco"):
        return "diloco"
    if spec.get("pull_every"):
        return "downpour"
    return "follow" if spec.get("follows") else None


def _migrate_progress(progress: Document, spec: Document) -> None:
    """Convert the progress of a table run, whose ``spec`` has yet to be converted."""
    if "schedule_offset" in progress:
        return
    if "staleness" in progress:
        progress["max_lead"] = progress.pop("staleness")["max"]
    if progress.pop("follow", None):  # each file has counted as an epoch
        progress["epoch"] = progress["epochs_done"]
    progress.pop("local_steps", None)
    minibatches = progress.pop("minibatches", None)
    has_deltas = spec["local_optimizer"] or spec.get("pull_every")
    if spec["table"]["consistency"] == "bsp" or not has_deltas or spec["diloco"]:
        return
    if minibatches is None or spec.get("pull_every"):  # the schedule has counted pushes
        minibatches = progress["steps"] * spec["local_steps"]
        if spec["task"] == "recipe" and spec["recipe"]["mode"] == "delta":
            count_minibatches(spec["recipe"]["train"])
    if minibatches and not spec["pretraining"]:  # whose phases must begin with their epochs
        epoch, position = divmod(progress["examples"], spec["examples"])
        size = progress["batch_size"]
        expected = epoch * -(-spec["examples"] // size) + position // size
        progress["schedule_offset"] = minibatches - expected


def _migrate_spec(spec: Document) -> None:
    """Convert a run's specification, with its settings."""
    feature = _removed_feature(spec)
    for key in ("diloco", "follows", "pull_every", "tuned_for_workers", "uses_diloco"):
        spec.pop(key, None)
    if spec["task"] == "script":
        settings = spec["recipe"]["settings"]
        migrate_settings(settings)
        if feature == "diloco":
            spec["takes_local_steps"] = settings["train"]["local_steps"] != 1
            spec["was_approximate"] = True
            if settings["train"]["compression"] is None:
                spec["compression"] = None
        return
    if spec["task"] == "recipe":  # any other task defines its own
        migrate_settings(spec["recipe"])
    table = spec["table"]
    _migrate_table(table)
    if feature == "diloco":
        spec |= {"local_steps": 10, "auto_local_steps": True}
    if feature in ("diloco", "downpour"):
        spec["local_optimizer"] = spec["local_optimizer"] or table["optimizer"]
        table["optimizer"] = {"name": "sgd", "learning_rate": 1.0}


def _migrate_table(table: Document) -> None:
    """Let a table that has averaged its workers' weights average their deltas."""
    if table.get("combine") == "mean":
        table["combine"] = "update"


def migrate_znode(document: Document) -> None:
    """Convert a cluster map or a run's specification, which ZooKeeper keeps through an upgrade."""
    value = document.get("value", {})
    if "recipe" in value:
        _migrate_spec(value)
    else:
        _migrate_map(value)


def migrate_saved_map(document: Document) -> None:
    """Convert the file with a copy of the cluster map."""
    _migrate_map(document["map"])


def _migrate_map(cluster_map: Document) -> None:
    for entry in cluster_map.get("tables", {}).values():
        _migrate_table(entry["spec"])


def migrate_search_record(record: Document) -> None:
    """Convert a line of a search's journal."""
    if "recipe" in record:
        migrate_settings(record["recipe"])


def migrate_result(result: Document) -> None:
    """Convert a run's ``result.json``."""
    result.pop("version", None)
    match result.get("staleness"):
        case {"versions_mean": mean, "max": lead}:
            result["staleness"] = {"mean": mean, "bound": None, "max_lead": lead}
    migrate_settings(result.get("settings") or {})


def migrate_origin(origin: Document) -> None:
    """Convert the settings that a user's machine remembers of a run that it has handed over."""
    migrate_settings(origin["settings"])
    for recipe in filter(None, (origin["recipe"], origin.get("resumed"))):
        migrate_settings(recipe.get("settings", recipe))


def migrate_ssh_record(record: Document) -> None:
    """Convert the record of a run over SSH."""
    if "module" in record:
        templates = {"shard": "", "worker": "", "is_script": False, "chosen_gpus": {}}
        record["daemons"] |= {"module": record.pop("module"), "templates": templates}
        del record["daemons"]["cache_size"]
        record |= {"release": "0.1.0", "protocol": 32}
    appointment = record.get("appointment")
    if appointment and len(appointment) in (8, 10):
        appointment.insert(7, [])  # its proposers
