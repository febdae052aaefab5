"""The command `prune`."""

from __future__ import annotations

import contextlib
import dataclasses
import io
import math
import os
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from ..core.arrays.memory import format_bytes
from ..core.errors import InputError, check_count, check_fraction, check_positive, summarize_error, warn_user
from ..core.results.status import Ending
from ..data.reading import escape_control_characters
from .app import NOT_CONVERGED, Flag, app, print_json

if TYPE_CHECKING:
    from ..networks import PrunedModel

_MAX_PERPLEXITY_RATIO = 3  # to the dense model's; usable pruned models stay below 2
_DEFAULT_SPARSITY = 0.5
_REFIT_TOKENS = 8192  # give the widest layers of small models a few rows for each input
_DISTILLATION_TOKENS = 32768


@app.command
def prune(
    model: str,
    /,
    *,
    text: Path,
    out: Path,
    speedup: float | None = None,
    sparsity: float | None = None,
    pattern: Literal["weights", "2:4", "units"] = "weights",
    distill: int | None = None,
    tokens: int | None = None,
    seconds: float | None = None,
    checkpoint: Path | None = None,
    encoding: str | None = None,
    device: str = "cpu",
    json: Flag = False,
    quiet: Flag = False,
) -> int:
    """Prune a pretrained text model, to a speed or a sparsity, and save it for Transformers.

    Parameters
    ----------
    model
        A language model, classifier, encoder or encoder-decoder: its name on the Hugging Face hub, or a folder.
    text
        A file of plain text, of the kind that the model will see. Except for a language model, a line is an example.
    out
        A new folder for the pruned model and its tokenizer.
    speedup
        How many times as fast the model is to be on this device. It loses units, attention heads and blocks.
    sparsity
        Without --speedup, the fraction of the hidden layers' weights or units to remove; by default 0.5.
    pattern
        What --sparsity removes. Only `units` makes the model smaller and faster without sparse kernels.
    distill
        The steps of distillation from the dense model; by default about one pass with --speedup, and otherwise 0.
    tokens
        The most tokens to calibrate on: 8,192, or 32,768 with distillation. A quarter as many others test the result.
    seconds
        A time limit for the pruning, after which the model is saved as it is.
    checkpoint
        A folder from which the same command continues after an interruption.
    encoding
        The encoding of the text; by default UTF-8.
    device
        The PyTorch device, such as cuda.
    json
        Print the result as JSON.
    quiet
        Print nothing but errors, warnings and the JSON.
    """
    from .. import networks  # other commands start faster without it
    from ..networks._pruning.configuration import NOT_LOADABLE_WARNING
    from ._calibration_text import MIN_TOKENS, cut_into_batches, read_text
    from ._language_model import load_text_model, measure_models, save_text_model

    # Fill in the defaults, and check the flags and the text before the slow loading of the model.
    if sparsity is None and speedup is None:
        sparsity = _DEFAULT_SPARSITY
    _check_flags(speedup, sparsity, pattern, distill, seconds)
    if tokens is None:
        distills_by_default = speedup is not None
        distills = distills_by_default if distill is None else distill > 0
        tokens = _DISTILLATION_TOKENS if distills else _REFIT_TOKENS
    check_count("--tokens", tokens, MIN_TOKENS)
    content = read_text(text, encoding)

    with _create_folder(out) as folder:
        with _hide_progress_bars(quiet):
            source = load_text_model(model, device)
        calibration, test = cut_into_batches(content, source, tokens)
        pruned = networks.prune(
            source.model,
            sparsity,
            speedup=speedup,
            data=calibration,
            distill=distill,
            pattern=pattern,
            seconds=seconds,
            checkpoint=checkpoint,
            progress=False if quiet else "auto",
        )
        if pruned.status.ending is Ending.INTERRUPTED:
            raise KeyboardInterrupt

        # This warning says that Transformers could not load the narrower model again, so saving it would be useless.
        if NOT_LOADABLE_WARNING in pruned.warnings:
            expected = f"weights or 2:4, since the configuration of {model} has no such width"
            raise InputError("--pattern", got="units", expected=expected)

        before, after = measure_models([source.model, pruned.model], test, source.kind)
        with _hide_progress_bars(quiet), _report_as_disk_error(out):
            save_text_model(source, pruned.model, folder)

    # `before` and `after` have the measured figures of the dense and the pruned model. Add their sizes.
    is_usable = _check_perplexity(before, after) if pruned.success else False
    for figures, size in ((before, pruned.before), (after, pruned.after)):
        figures.update(size._asdict() if size else {})
    if json:
        quality = pruned.quality and dataclasses.asdict(pruned.quality)
        measured = {"change": pruned.change, "quality": quality, "speedup": pruned.speedup}
        print_json({"before": before, "after": after, **measured, "success": is_usable, "out": str(out)})
    elif not quiet:
        _print_report(before, after, pruned, has_zeros=speedup is None and pattern != "units")
        print(escape_control_characters(f"saved in {out}"))
    return 0 if is_usable else NOT_CONVERGED


def _check_flags(
    speedup: float | None, sparsity: float | None, pattern: str, distill: int | None, seconds: float | None
) -> None:
    """Raise `InputError` for flags of `fallline prune` that are out of range or contradict each other.

    The goal is either a speed-up or a sparsity. This runs before the model is loaded, so that a mistake costs no time.
    """
    if speedup is not None:
        if not 1 < speedup < math.inf:
            raise InputError("--speedup", got=speedup, expected="a factor above 1, such as 2 for half of the time")
        if sparsity is not None or pattern == "2:4":
            raise InputError(
                "--speedup", got=speedup, expected="no --sparsity or --pattern beside it: it decides what is removed"
            )
    else:
        check_fraction("--sparsity", sparsity)

        # The pattern keeps two of every four weights, which is always half.
        if pattern == "2:4" and sparsity != 0.5:
            raise InputError("--sparsity", got=sparsity, expected="0.5 for the pattern 2:4")
    if distill is not None:
        check_count("--distill", distill, 0)
    if seconds is not None:
        check_positive("--seconds", seconds)


def _check_perplexity(dense_metrics: dict[str, float], pruned_metrics: dict[str, float]) -> bool:
    """Return whether the perplexity, if the model has one, is still usable. Warn if it is not."""
    if (
        "perplexity" not in dense_metrics
        or pruned_metrics["perplexity"] <= _MAX_PERPLEXITY_RATIO * dense_metrics["perplexity"]
    ):
        return True
    warn_user(
        f"the perplexity rose by more than a factor of {_MAX_PERPLEXITY_RATIO}: prune less, or give more --tokens"
    )
    return False


@contextlib.contextmanager
def _report_as_disk_error(out: Path) -> Generator[None]:
    """Report a failure to write the model as one of the disk. Safetensors and Tokenizers raise errors of their own."""
    try:
        yield
    except Exception as error:
        if not isinstance(error, OSError) and "os error" not in str(error):
            raise
        got = f"{out}, whose disk did not take the model ({summarize_error(error)})"
        raise InputError("--out", got, expected="a folder on a disk with enough free space") from error


def _hide_progress_bars(quiet: bool) -> contextlib.AbstractContextManager:
    """Return a context in which Transformers' own progress bars appear only where ours would."""
    is_shown = not quiet and sys.stderr is not None and sys.stderr.isatty()
    return contextlib.nullcontext() if is_shown else contextlib.redirect_stderr(io.StringIO())


def _print_report(
    dense_metrics: dict[str, float], pruned_metrics: dict[str, float], pruned: PrunedModel, *, has_zeros: bool
) -> None:
    """Print the figures of the dense and the pruned model side by side, and then how close and how fast it is."""
    formats = {"perplexity": "{:,.1f}".format, "bytes": format_bytes}
    print(f"{'':18}{'before':>15}{'after':>15}")
    for name in dense_metrics:
        show = formats.get(name, "{:,}".format)
        print(f"{name:18}{show(dense_metrics[name]):>15}{show(pruned_metrics[name]):>15}")

    print(pruned.quality)
    if pruned.speedup is not None:
        print(f"measured speed-up: {pruned.speedup:.2f}")
    if has_zeros:
        print("zeros save neither bytes nor time without sparse kernels; --speedup and --pattern units do")


@contextlib.contextmanager
def _create_folder(out: Path) -> Generator[Path]:
    """Yield a temporary folder, whose files move into the folder `out` if the context ends without an error.

    `out` must be new or empty, and nothing there is ever overwritten. If one of the files' names has been taken
    meanwhile, they all go into a new subfolder, which an `InputError` then names.
    """
    try:
        if os.path.lexists(out) and (not out.is_dir() or any(out.iterdir())):
            raise InputError(
                "--out", got=f"{out}, which exists", expected="a new or empty folder: nothing is overwritten"
            )
        target = out.resolve()
        target.parent.mkdir(parents=True, exist_ok=True)

        # The temporary folder lies in or beside the target, so that its files can be moved by renaming.
        staging = tempfile.TemporaryDirectory(prefix=".fallline-", dir=target if target.exists() else target.parent)
    except OSError as error:
        raise InputError("--out", got=out, expected=f"a folder that can be written ({error.strerror})") from error
    with staging as folder:
        yield Path(folder)
        target.mkdir(exist_ok=True)
        files = list(Path(folder).iterdir())
        has_name_conflict = any(os.path.lexists(target / file.name) for file in files)
        if has_name_conflict:
            target = Path(tempfile.mkdtemp(prefix="pruned-", dir=target))
        for file in files:
            file.rename(target / file.name)
        if has_name_conflict:
            raise InputError(
                "--out", got=f"{out}, which was filled meanwhile", expected=f"a new folder; the model is in {target}"
            )
