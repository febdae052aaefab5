"""The names of solvers and of their options, as pickles, checkpoints and stored commands have them."""

from collections.abc import Mapping, Sequence

__all__ = ["drop_obsolete_settings", "upgrade_command", "with_current_options"]


_RENAMED_SOLVERS = {"robust_pca": "trimmed-gradient", "subgm_robust_recovery": "subgradient"}

# By the name of the function that makes the solver or the Optax transformation: {"old": "new"}.
_RENAMED_OPTIONS = {
    "adadagrad": {"learning_rate": "step_size"},
    "birth_death": {"seed": "key"},
    "last_iterate": {"eta": "learning_rate"},
    "mean_field_sgd": {"seed": "key"},
    "psgd_lie_groups": {"seed": "key"},
    "scale_by_psgd": {"seed": "key"},
    "sghmc": {"seed": "key"},
    "sgld": {"seed": "key"},
    "target_surrogate": {"eta": "step_size"},
}


def with_current_options[Value](function_name: str, options: Mapping[str, Value]) -> dict[str, Value]:
    """Rename the stored keyword arguments of one of the library's functions."""
    renames = _RENAMED_OPTIONS.get(function_name, {})
    return {renames.get(name, name): value for name, value in options.items()}


def drop_obsolete_settings(settings: Mapping[str, str]) -> dict[str, str]:
    """Drop those of a checkpoint's settings that no solver has today.

    They describe the wrapper by which a function took its old options, or mark a continued run of Diff2.
    """
    return {
        path: text
        for path, text in settings.items()
        if ".factory.adapter." not in path and (path, text) != (".has_network_defaults", "0.0")
    }


def upgrade_command(solver: str, assignments: Sequence[str]) -> tuple[str, tuple[str, ...]]:
    """Return the stored values of `--with` and `--set` under today's names."""
    function_name = solver.replace("-", "_")
    renames = _RENAMED_OPTIONS.get(function_name, {})
    parts = (assignment.partition("=") for assignment in assignments)
    renamed = tuple(renames.get(name.replace("-", "_"), name) + equals + value for name, equals, value in parts)
    return _RENAMED_SOLVERS.get(function_name, solver), renamed
