"""fallline: non-convex optimization in machine learning, on JAX.

This module has the names that every problem needs. The published methods are in subpackages by kind of problem:
`fallline.descent.diffgrad`, `fallline.recovery.phase_retrieval`. A subpackage is imported at its first use.
"""

import functools
import importlib
import pkgutil
from typing import TYPE_CHECKING, Any

from .certification.certify import certify, escape
from .core.algorithms.optimizer import optimizer
from .core.algorithms.sequence import sequence
from .core.algorithms.solver import Solver, State, evaluate
from .core.checkpoints.checkpoint import Checkpoint, CheckpointError, read_checkpoint
from .core.checkpoints.saved_run import SavedRun
from .core.errors import FalllineError, InputError, RunError
from .core.objectives.oracles import Oracles
from .core.objectives.problem import EmpiricalRisk, FiniteSum, Objective, Problem
from .core.objectives.residuals import Residuals
from .core.objectives.stream import Stream
from .core.results._multistart import Multistart
from .core.results._proof import Proof
from .core.results.calls import Calls
from .core.results.certificate import Certificate, Verdict
from .core.results.result import Result
from .core.results.solution import Solution
from .core.results.status import Ending, Status
from .core.running.progress import Progress
from .core.running.stopping import below, call_budget, decrease, gradient_norm, residual, time_limit
from .core.running.sweep import sweep
from .solvers._global_minimize import global_minimize
from .solvers.minimize import minimize
from .solvers.race import Race, race
from .solvers.trust_region import trust_region

if TYPE_CHECKING:  # editors and type checkers do not run `__getattr__`
    from . import bilevel as bilevel
    from . import blackbox as blackbox
    from . import clustering as clustering
    from . import compat as compat
    from . import constrained as constrained
    from . import descent as descent
    from . import diagnosis as diagnosis
    from . import distributed as distributed
    from . import federated as federated
    from . import fitting as fitting
    from . import inference as inference
    from . import landscape as landscape
    from . import networks as networks
    from . import online as online
    from . import policy as policy
    from . import problems as problems
    from . import recovery as recovery
    from . import report as report
    from . import structure as structure
    from . import transport as transport
    from ._saving.files import load, save
    from .diagnosis._watch.watch import Watch, watch
    from .diagnosis.diagnose import Diagnosis, diagnose
    from .diagnosis.monitor import Monitor
    from .fitting._fits import Fits
    from .fitting.fit import fit
    from .fitting.result import Fit

__version__ = "0.11.0"

__all__ = [
    "Calls",
    "Certificate",
    "Checkpoint",
    "CheckpointError",
    "Diagnosis",
    "EmpiricalRisk",
    "Ending",
    "FalllineError",
    "FiniteSum",
    "Fit",
    "Fits",
    "InputError",
    "Monitor",
    "Multistart",
    "Objective",
    "Oracles",
    "Problem",
    "Progress",
    "Proof",
    "Race",
    "Residuals",
    "Result",
    "RunError",
    "SavedRun",
    "Solution",
    "Solver",
    "State",
    "Status",
    "Stream",
    "Verdict",
    "Watch",
    "below",
    "call_budget",
    "certify",
    "decrease",
    "diagnose",
    "escape",
    "evaluate",
    "fit",
    "global_minimize",
    "gradient_norm",
    "load",
    "minimize",
    "optimizer",
    "race",
    "read_checkpoint",
    "residual",
    "save",
    "sequence",
    "sweep",
    "time_limit",
    "trust_region",
    "watch",
]

# These names are imported at their first use, since `minimize` needs none of their many modules.
_MODULES_OF_LAZY_NAMES = {
    "Diagnosis": "diagnosis.diagnose",
    "Fit": "fitting.result",
    "Fits": "fitting._fits",
    "Monitor": "diagnosis.monitor",
    "Watch": "diagnosis._watch.watch",
    "diagnose": "diagnosis.diagnose",
    "fit": "fitting.fit",
    "load": "_saving.files",
    "save": "_saving.files",
    "watch": "diagnosis._watch.watch",
}


@functools.cache
def _subpackage_names() -> set[str]:
    return {module.name for module in pkgutil.iter_modules(__path__) if module.ispkg}


if not TYPE_CHECKING:  # or a type checker would accept any name

    def __getattr__(name: str) -> Any:
        """Import a subpackage, or one of its functions or classes, at its first use."""
        if name in _MODULES_OF_LAZY_NAMES:
            module = importlib.import_module(f".{_MODULES_OF_LAZY_NAMES[name]}", __name__)
            return globals().setdefault(name, getattr(module, name))
        if name in _subpackage_names():
            return importlib.import_module(f".{name}", __name__)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, *_subpackage_names()})
