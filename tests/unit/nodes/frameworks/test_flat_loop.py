"""A flat loop is refused if its result would depend on a worker's share of the microbatches."""

from __future__ import annotations

import os
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nodes.frameworks.adapters.flat_loop import find_loop, only_main_comes_to
from paramserver.errors import UserError

LOOP = """\
for step, batch in enumerate(loader):
    {before}
    outputs = model(**batch)
    loss = outputs.loss
    {forward}
    accelerator.backward(loss)
    {after}
{later}
"""
OBJECTS = dict.fromkeys(("accelerator", "optimizer", "scheduler", "bar"), "gated") | {
    "metric": SimpleNamespace(compute=None),
    "os": os,
}
GUARD = "if accelerator.sync_gradients: "


def execute(path: Path, source: str, **names: Any) -> None:
    path.write_text(source)
    runpy.run_path(str(path), names)


def check(path: Path, batches: int = 1, **code: str) -> None:
    class Loader:
        def __iter__(self) -> Iterator[None]:
            loop = find_loop(sys._getframe(1))
            assert loop is not None
            loop.check(lambda value: value == "gated", indexed=True, batches=batches)
            sys.exit()

    places = dict.fromkeys(("before", "forward", "after", "later"), "pass")
    with pytest.raises(SystemExit):
        execute(path / "script.py", LOOP.format(**places | code), loader=Loader(), **OBJECTS)


@pytest.mark.parametrize(
    ("place", "code"),
    [
        ("before", "batch = {k: v.to(device) for k, v in batch.items()}; model.zero_grad()"),
        ("before", "for group in optimizer.param_groups: group['lr'] = rate(step)"),
        ("before", "batch['x'] = batch['x'] / 255; batch.pop('id')"),
        ("before", "device = next(model.parameters()).device"),
        ("forward", "loss += penalty(model); loss /= 2"),
        ("forward", "accelerator.run.log(accuracy=score(outputs))"),
        ("after", "if step % 4 == 0: optimizer.step(); optimizer.zero_grad(); bar.update(1)"),
        ("after", "accelerator.clip_grad_norm_(model.parameters(), 1)"),
        ("after", "logs = {'loss': loss.item()}; accelerator.log(logs); del outputs"),
        ("after", "if not loss.isfinite(): raise ValueError(loss)"),
        ("after", "if isinstance(every, int): accelerator.save_state(os.path.join(to, str(step)))"),
        ("after", "if accelerator.sync_gradients and patience.ends(loss.item()): break"),
        ("after", "if completed_steps >= limit: break"),
        ("after", GUARD + "total += loss.item(); average.update(model); break"),
        ("after", GUARD + "batch = next(held_out); print(model(**batch))"),
        ("after", "if step % 9 == 0 and accelerator.sync_gradients: validate()"),
        ("later", "for batch in held_out: outputs = model(**batch); print(outputs, loss, step)"),
    ],
)
def test_code_that_no_share_can_change_is_accepted(place: str, code: str, tmp_path: Path) -> None:
    check(tmp_path, **{place: code})


@pytest.mark.parametrize(
    ("place", "code", "message"),
    [
        ("before", "if step >= 10: break", "line 2: `break` only under"),
        ("before", "if step < resume_step: continue", "`continue` only under"),
        ("before", GUARD + "prepare()", "read sync_gradients after"),
        ("before", "scheduler.step()", r"call scheduler.step\(\) under"),
        ("before", "unlabeled = next(others)", r"not from next\(\)"),
        ("forward", "accuracy = metric(outputs)", r"call metric\(\) under"),
        ("before", "self.steps += 1", "change `self.steps` under"),
        ("forward", "total_loss += loss.detach().float()", "line 5: change `total_loss` under"),
        ("forward", "hidden = detach(hidden)", "change `hidden` under"),
        ("forward", "losses.append(loss.item())", r"call losses.append\(\) under"),
        ("forward", "seen[batch['id']] = loss", r"change `seen\[batch\['id'\]\]` under"),
        ("forward", "accelerator.log({'loss': loss})", r"call accelerator.log\(\) under"),
        ("forward", "accelerator.backward(other)", "line 6: add the losses"),
        ("after", "if step % 4 == 0: completed_steps += 1", "change `completed_steps` under"),
        ("after", "best = min(best, loss.item())", "change `best` under"),
        ("after", "average.update(model)", r"call average.update\(\) under"),
        ("after", "for a, p in pairs: a.data = mix(a, p)", "change `a.data` under"),
        ("after", "if patience.ends(loss.item()): accelerator.set_trigger()", "call patience.ends"),
        ("after", "if ends(loss) and accelerator.sync_gradients: break", r"call ends\(\) under"),
        ("after", "model.zero_grad()", r"call model.zero_grad\(\) under"),
        ("after", "print(loss.item())", r"call print\(\) under"),
        ("after", "if loss < 0.1: break", "`break` only under"),
        ("after", "if step == 10: break", "`break` only under"),
        ("after", "if step == 3 or accelerator.sync_gradients: count()", r"call count\(\) under"),
        ("after", GUARD + "correct += score(outputs)", "`outputs` has only one microbatch"),
        ("after", GUARD + "examples += len(batch)", "`batch` has only one microbatch"),
        ("later", "print(outputs.loss)", "line 8: `outputs` has only one microbatch"),
        ("after", "if loader.end_of_dataloader: optimizer.step()", r"len\(loader\)"),
    ],
)
def test_code_that_depends_on_the_share_is_refused(
    place: str, code: str, message: str, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=message):
        check(tmp_path, **{place: code})


@pytest.mark.parametrize(
    "code", ["if step % 9 == 0: accelerator.print(1)", "accelerator.clip_grad_norm_(weights, 1)"]
)
def test_code_for_each_batch_is_refused_if_a_step_has_several(code: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"line 7: .* under `if accelerator.sync_gradients:`"):
        check(tmp_path, batches=2, after=code)


def test_a_line_is_not_listed_for_the_mistake_of_another(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"change: line 5: [^;]*$"):
        check(tmp_path, forward="total += loss.item()", later="print(total)")


def test_code_for_the_main_worker_is_recognized(tmp_path: Path) -> None:
    source = """\
def save():
    note()
def save_in_main():
    if not is_main_process:
        return
    note()
if __name__ != "__main__":
    save()
    if sharded or is_main_process:
        save()
    save_in_main()
    save()
"""
    found: list[bool] = []

    def note() -> None:
        found.append(only_main_comes_to(sys._getframe(1)))

    execute(tmp_path / "script.py", source, note=note, is_main_process=True, sharded=False)
    assert found == [False, True, True, False]
