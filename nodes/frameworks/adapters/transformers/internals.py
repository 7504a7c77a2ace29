"""Every use of the private names of transformers and TRL. Check this module for each new version."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from transformers import Trainer
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, sort_checkpoints

from nodes.frameworks.adapters.files import in_main_worker, remove, staged
from nodes.frameworks.adapters.transformers.ranks import is_main, read_by
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.torch.state.conversion import TORCH

LOOP_METHODS = frozenset({"_inner_training_loop", "_run_epoch"})
COUNTERS = ("current_flos", "num_input_tokens_seen", "_total_train_tokens")
"""The numbers of a trainer and its state to which each microbatch adds."""


def predicted_labels(trainer: Any, labels: Any) -> Any:
    """Return the labels without their first column, if the model predicts each token's successor."""
    return labels[..., 1:] if getattr(trainer, "_loss_shifts_labels", False) else labels


def count_input_tokens(trainer: Any, inputs: Any) -> None:
    """Add a microbatch to ``state.num_input_tokens_seen``."""
    trainer._track_num_input_tokens(inputs)


def update_token_metric(trainer: Any) -> None:
    """Set TRL's metric "num_tokens" from its counter, as its ``compute_loss`` does."""
    if "num_tokens" in getattr(trainer, "_metrics", {}).get("train", ()):
        trainer._metrics["train"]["num_tokens"] = [trainer._total_train_tokens]


def clear_running_loss(trainer: Any) -> None:
    """Forget the losses since the last entry in the log."""
    trainer._tr_loss.zero_()


class PrivateOverrides(Trainer):
    """The private methods that `prepare` overrides in a trainer of any class."""

    _training: Any = None
    """The `Training` of the latest call of ``train``."""
    _staging: Path | None = None

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        """Save the model in the main worker, so that its files appear only once they are complete."""
        with read_by("library"):
            if not is_main():
                return
            # PEFT adds to an existing model card.
            with staged(output_dir or self.args.output_dir, updated=["README.md"]) as directory:
                super().save_model(str(directory), _internal_call=True)
            if self.args.push_to_hub and not _internal_call:
                self.push_to_hub(commit_message="Model save", revision=self.args.hub_revision)

    def _maybe_log_save_evaluate(
        self, loss: Any, norm: Any, *arguments: Any, **options: Any
    ) -> None:
        # A worker that joins at the end of an epoch lacks the last step's norm and learning rate.
        if norm is not None:
            self._last_step = norm, options
        norm, options = getattr(self, "_last_step", (norm, options))
        # Each of the three actions has an event, in which a callback may change the flags again.
        self._training.follow_main()
        is_new = self.state.global_step > self._globalstep_last_logged
        self._training.all_workers_log = self.control.should_log and is_new
        self._training.has_saved = False
        super()._maybe_log_save_evaluate(loss, norm, *arguments, **options)
        self._training.all_workers_log = False
        if self._training.has_saved:
            self._training.follow_main()

    def _evaluate(self, *arguments: Any, **options: Any) -> Any:
        if self.is_in_train and isinstance(self.eval_dataset, dict):
            # The first dataset's evaluation clears control.should_evaluate.
            self._training.due_prefixes = {f"eval_{name}" for name in self.eval_dataset}
        metrics = super()._evaluate(*arguments, **options)
        if self.is_in_train:
            self._training.due_prefixes = set()
            self._training.follow_main()
        return metrics

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        state = self.state
        save = read_by("writer")(partial(super()._save_checkpoint, model, trial))
        self._training.has_saved = True
        self._training.run.synchronize()
        self.store_flos()
        if state.best_global_step == state.global_step:
            state.best_model_checkpoint = str(_checkpoint_path(self))
            self._training.keep_best()
        in_main_worker(script_of(TORCH), f"saving step {state.global_step}", save)

    def _get_output_dir(self, trial: Any) -> str:
        return str(self._staging or super()._get_output_dir(trial))

    def _push_from_checkpoint(self, checkpoint_folder: str) -> None:
        if self._staging is None:
            super()._push_from_checkpoint(checkpoint_folder)

    def _load_best_model(self) -> None:
        if (best := self._training.best) is None:  # it is from before resume_from_checkpoint
            super()._load_best_model()
            return
        self.model.load_state_dict(best, strict=False)
        best.clear()
        if is_main() and not Path(self.state.best_model_checkpoint).exists():
            self.save_model(self.state.best_model_checkpoint, _internal_call=True)


class StagingTrainer(Trainer):
    """A ``Trainer`` that writes each checkpoint to a temporary directory, and then renames it.

    It directly precedes ``Trainer`` in the method resolution order. A user's subclass that adds files
    to a checkpoint thus finds the directory under its final name.
    """

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        state = self.state
        args = self.args
        path = _checkpoint_path(self)
        best = state.best_model_checkpoint
        with staged(args.output_dir) as staging:
            self._staging: Path | None = staging
            super()._save_checkpoint(model, trial)
            self._staging = None
            state.best_model_checkpoint = best  # the trainer looked in `staging`
            state.save_to_json(staging / path.name / TRAINER_STATE_NAME)
        if args.push_to_hub:
            self._push_from_checkpoint(str(path))
        if (args.save_total_limit or 0) > 0:
            # By step: the clocks of successive main workers may disagree, or be set back.
            found = sort_checkpoints(args.output_dir, use_mtime=False, best_model_checkpoint=best)
            ordered = [one for one in found if _is_written_by(one, state.global_step)]
            for old in ordered[: -args.save_total_limit]:
                if Path(old) not in (path, best and Path(best)):
                    remove(old)


def _is_written_by(folder: str, step: int) -> bool:
    """Return True if ``folder`` is named ``checkpoint-N``, where N is at most ``step``.

    That excludes a user's renamed copies, and checkpoints of a run that has trained further.
    """
    number = Path(folder).name.removeprefix(f"{PREFIX_CHECKPOINT_DIR}-")
    return number.isdecimal() and int(number) <= step


def _checkpoint_path(trainer: Any) -> Path:
    return Path(trainer.args.output_dir, f"{PREFIX_CHECKPOINT_DIR}-{trainer.state.global_step}")
