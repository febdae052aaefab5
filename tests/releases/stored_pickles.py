"""Pickles of a release's results, solvers, states and estimators. Every release and the current code can run this.

    PYTHONPATH=<a checkout>/src python tests/releases/stored_pickles.py tests/releases/files/<commit>_pickles.zip

The objects come from the calls in that checkout's conformance suite. Beside each pickle it stores the numbers that the
release read from the object's attributes. What `fallline.save` writes for the results goes to `<commit>_results.zip`.
It prints what the release could not make, pickle or save. Names of calls after the file add only these to both.
"""

import contextlib
import dataclasses
import dis
import enum
import functools
import importlib
import inspect
import io
import itertools
import json
import pickle
import sys
import tempfile
import warnings
import zipfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import fallline as fl

MAX_BYTES = 400_000  # larger objects are data sets
TIMES = np.linspace(0, 3, 20)
DECAY = 2 * np.exp(-TIMES) + 0.01 * np.sin(np.arange(20) ** 2)
CLASSES = np.arange(30) % 2
ROWS = np.sin(np.arange(120) ** 1.5).reshape(30, 4) + 3 * np.eye(4)[CLASSES]
PAIRS = np.argwhere(np.ones(ROWS.shape))

# The data to fit, and the method that answers for the first of these arrays.
ESTIMATORS = {
    "clustering.PowerKMeans": ((ROWS,), "transform"),
    "clustering.SimpleBinaryClassifier": ((ROWS, CLASSES), "predict"),
    "clustering.TransductiveFewShot": ((ROWS, np.where(np.arange(30) < 8, CLASSES, -1)), "predict"),
    "inference.ConfidenceRegressor": ((ROWS[:, 1:], ROWS[:, 0]), "predict"),
    "recovery.RatingPredictor": ((PAIRS, ROWS.ravel()), "predict"),
    "recovery.LowRankImputer": ((np.where(np.arange(120).reshape(30, 4) % 7, ROWS, np.nan),), "transform"),
    "recovery.RobustLowRank": ((ROWS,), "transform"),
}


def wells(x):
    return jnp.sum((x**2 - 1) ** 2) + 3


def sgd():
    return fl.optimizer(optax.sgd, learning_rate=0.25)


def fit(**options):
    return fl.fit("a*exp(-b*x)", TIMES, DECAY, **options)


def subpackage(name):
    return importlib.import_module(f"fallline.{name}")


def normal_model(y):
    import numpyro

    numpyro.sample("y", numpyro.distributions.Normal(numpyro.sample("mean", numpyro.distributions.Normal())), obs=y)


def normal_guide(y):
    import numpyro

    numpyro.sample("mean", numpyro.distributions.Normal(numpyro.param("loc", 0.0), 0.5))


def network_lasso_path():
    distributed = subpackage("distributed")
    problem = distributed.Sharded(squared_distance, np.float32(ROWS[:4, :2]).reshape(2, 2, 2))
    return distributed.network_lasso_path(problem, np.zeros(2, np.float32), [0.1], steps=4)


def squared_distance(x, rows):
    return jnp.sum((x - rows) ** 2, axis=-1)


def dated_forecasts():
    import pandas as pd

    table = pd.DataFrame(ROWS[:, 2:].cumsum(axis=0), pd.date_range("2020-01-01", periods=30, name="day"), ["a", "b"])
    return subpackage("inference").forecast(table, 2, draws=100)


def saved_run():
    saved = fl.read_checkpoint(Path(__file__).parent / "files" / "1e5e96e" / "adam")
    return dataclasses.replace(saved, path=saved.path.name)  # A `Path` would load only on the same kind of system.


FURTHER_CALLS = {
    "sgd": sgd,
    "sequence": lambda: fl.sequence((sgd(), 1), sgd()),
    "minimum": lambda: fl.minimize(wells, np.full(2, 0.5)),
    "minimum_by_sgd": lambda: fl.minimize(wells, jnp.ones(2), sgd(), steps=2),
    "minimum_of_starts": lambda: fl.minimize(wells, np.full(2, 0.5), lower=-2.0, upper=0.9, starts=3, key=0),
    "constrained_minimum": lambda: fl.minimize(wells, np.full(2, 0.5), constraints=lambda x: x @ x - 1),
    "least_squares": lambda: fl.minimize(fl.Residuals(lambda x, rows: rows @ x, ROWS, 1.0 * CLASSES), np.ones(4)),
    "saddle": lambda: fl.certify(wells, jnp.zeros(2)),
    "global_minimum": lambda: fl.global_minimize(wells, lower=[-2.0], upper=2),
    "stopping_rule": lambda: fl.gradient_norm(1e-3) | fl.decrease(1e-9) & fl.call_budget(50),
    "fit": fit,
    "fit_with_proof": lambda: fit(lower=0, upper=5, prove=True),
    "fit_with_weights": lambda: fit(sigma=np.full(20, 0.01), loss="huber", fixed={"a": 2.0}),
    "grouped_fits": lambda: fit(by=np.arange(20) % 2),
    "shared_fit": lambda: fit(by=np.arange(20) % 2, shared=["b"]),
    "forecast": lambda: subpackage("inference").forecast(ROWS[:, 3].cumsum(), 2, draws=100),
    "backtest": lambda: subpackage("inference").backtest(ROWS[:, 3].cumsum()),
    "generalization_bound": lambda: subpackage("inference").sgld_generalization(
        0.1, 0.5, clip=1.0, dimension=3, examples=50, steps=4
    ),
    "variational_fit": lambda: subpackage("inference").fit(normal_model, normal_guide, jnp.full(3, 2.0), steps=4),
    "adversarial_model": lambda: subpackage("inference").gan(ROWS, width=4, hidden=1, steps=4),
    "log_ratio": lambda: subpackage("inference").log_ratio(ROWS, 2 * ROWS, width=4, hidden=1, steps=4),
    "running_bound": lambda: subpackage("inference").running_bound(
        subpackage("inference").sgld(0.1, clip=1.0, key=0).init(jnp.ones(2)), examples=50
    ),
    "network_lasso_path": network_lasso_path,
    "hard_family": lambda: subpackage("landscape").hard_family(dimension=2),
    "top_eigenvalues": lambda: subpackage("diagnosis").top_eigenvalues(squared_distance, jnp.ones(4), [jnp.zeros(4)]),
    "saved_run": saved_run,
    "default.bo_rep": lambda: subpackage("bilevel").bo_rep(),
    "default.bilevel_penalty": lambda: subpackage("bilevel").bilevel_penalty(),
    "dated_forecasts": dated_forecasts,
    "race_of_defaults": lambda: fl.race(wells, jnp.full(2, 0.5), cost=4),
}


class Pickler(pickle.Pickler):
    """Leaves out the functions and objects of the tests, which stand for those of a user.

    It also leaves out the functions that only `cloudpickle` can store, as bytecode for one version of Python.
    """

    def reducer_override(self, value):
        return object.__reduce_ex__(value, pickle.DEFAULT_PROTOCOL) if is_ours(value) else NotImplemented

    def persistent_id(self, value):
        if value is jax.nn.relu:
            return "relu"
        if inspect.isfunction(value) and "<" in value.__qualname__:
            return "local"
        module = value.__module__ if inspect.isfunction(value) else type(value).__module__
        return "user's" if str(module).startswith(("conformance", "__main__")) else None


def unpickle(content, unpickler_class=pickle.Unpickler):
    """Load a pickle, with stand-ins for what `Pickler` has left out."""
    stand_ins = {"user's": wells, "relu": jax.nn.relu, "local": lambda x=0.0: wells(x)}

    class Unpickler(unpickler_class):
        def persistent_load(self, name):
            return stand_ins[name]

    return Unpickler(io.BytesIO(content)).load()


def is_ours(value):
    return type(value).__module__.startswith("fallline.") and not isinstance(value, enum.Enum | type)


def stored_attributes(value):
    if dataclasses.is_dataclass(value) and not hasattr(value, "__dict__"):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    return value._asdict() if hasattr(value, "_asdict") else getattr(value, "__dict__", {})


def assigned_attributes(member):
    """The attributes that a method assigns to `self`."""
    function = inspect.unwrap(member) if inspect.isfunction(member) else None
    if not inspect.isfunction(function) or dis.opmap["STORE_ATTR"] not in function.__code__.co_code[::2]:
        return frozenset()
    pairs = itertools.pairwise(dis.get_instructions(function))
    return frozenset(
        store.argval for load, store in pairs if store.opname == "STORE_ATTR" and load.argrepr.endswith("self")
    )


def walk(value, path="", parents=()):
    """Yield an object and its parts, each with the expression that reads it, such as `.state.x[0]`."""
    if id(value) in parents:
        return
    yield path, value
    parts = {}
    if is_ours(value):
        parts = {f".{name}": part for name, part in stored_attributes(value).items()}
    elif isinstance(value, list | tuple):
        parts = {f"[{index}]": part for index, part in enumerate(value[:3])}
    elif isinstance(value, dict):
        parts = {f"[{key!r}]": part for key, part in value.items() if type(key) in (str, int)}
    for step, part in parts.items():
        yield from walk(part, path + step, (*parents, id(value)))


def checksum(value):
    """A number that depends on each entry of an array and on its position; None for anything else."""
    if isinstance(value, int | float | np.generic | np.ndarray | jax.Array):
        with contextlib.suppress(TypeError, ValueError):  # random keys and text
            entries = np.nan_to_num(np.real(np.asarray(value)).astype(float).ravel(), nan=7, posinf=8, neginf=9)
            return float(entries @ np.linspace(1, 2, len(entries)))
    return None


def answer(name, estimator):
    data, method = ESTIMATORS[name]
    return getattr(estimator, method)(data[0])


def read_numbers(name, value):
    """The checksums of all public attributes and properties that can be reached from an object."""
    numbers = {"answer": checksum(answer(name, value))} if name in ESTIMATORS else {}
    for path, part in list(walk(value)):
        numbers[path] = checksum(part)
        for attribute in dir(type(part)) if is_ours(part) else ():
            if isinstance(getattr(type(part), attribute, None), property):
                with contextlib.suppress(Exception):  # not every result has every property
                    numbers[f"{path}.{attribute}"] = checksum(getattr(part, attribute))
    return {path: number for path, number in numbers.items() if number is not None and "._" not in path}


def fit_estimator(name):
    package, _, cls = name.partition(".")
    options = {"measurements": 10, "levels": 2} if cls == "SimpleBinaryClassifier" else {}  # for a small file
    return getattr(subpackage(package), cls)(**options).fit(*ESTIMATORS[name][0])


def blank_state(case):
    """A solver's state with ones in its arrays, which needs no compilation."""
    problem = case.problem("float32", None)
    shapes = jax.eval_shape(lambda x: case.solver().init(problem, x, key=jax.random.key(0)), case.start("float32"))
    return jax.tree.map(lambda a: np.ones(a.shape, a.dtype) if isinstance(a.dtype, np.dtype) else None, shapes)


def call_briefly(function, arguments):
    parameters = inspect.signature(function).parameters
    keywords = {name: 4 for name in ("steps", "rounds") if name in parameters} | arguments
    positional = [keywords.pop(name) for name, p in parameters.items() if p.kind is p.POSITIONAL_ONLY]
    return function(*positional, **keywords)


def list_calls():
    """The calls by name: those above, each solver, and one for each class that a public function returns."""
    sys.path.insert(0, str(Path(fl.__file__).parents[2] / "tests"))
    from conformance import cases

    calls = FURTHER_CALLS | {name: functools.partial(fit_estimator, name) for name in ESTIMATORS}
    for name, case in cases.CASES.items():
        calls[f"solver.{name}"] = case.solver
        calls[f"state.{name}"] = functools.partial(blank_state, case)

    covered = {fl.Solution}
    for function, arguments in getattr(cases, "CALLS", {}).items():
        annotation = str(getattr(function, "__annotations__", {}).get("return"))
        returned = vars(sys.modules[function.__module__]).get(annotation.partition("[")[0])
        cls = function if inspect.isclass(function) else returned
        if arguments is not None and str(getattr(cls, "__module__", "")).startswith("fallline.") and cls not in covered:
            covered.add(cls)
            name = f"call.{function.__module__.split('.')[1]}.{function.__name__}"
            calls[name] = functools.partial(call_briefly, function, arguments)
    return calls


def save_result(result, archive, name):
    """Add the file that `fallline.save` writes for a result, and the text that the result prints."""
    with tempfile.TemporaryDirectory() as folder:
        fl.save(Path(folder, name), result)
        archive.write(Path(folder, name), name)
    archive.writestr(f"{name}.txt", str(result))


def write(file, *names):
    """Store the results of all calls, or add those of these names to the files."""
    kept = {}
    if names and Path(file).exists():
        with zipfile.ZipFile(file) as archive:
            kept = {name: archive.read(name) for name in archive.namelist() if name not in names}
    numbers = json.loads(kept.pop("numbers.json", "{}"))
    calls = {name: call for name, call in list_calls().items() if name in names or not names}
    results_file = file.replace("_pickles.zip", "_results.zip") if hasattr(fl, "Result") else io.BytesIO()
    with (
        zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive,
        zipfile.ZipFile(results_file, "a" if names else "w", zipfile.ZIP_DEFLATED) as results,
    ):
        for name, content in kept.items():
            archive.writestr(name, content)
        for name, call in calls.items():
            try:
                Pickler(stream := io.BytesIO()).dump(value := call())
                content = stream.getvalue()
                assert len(content) <= MAX_BYTES, "too large"
                numbers[name] = read_numbers(name, unpickle(content))
                archive.writestr(name, content)
                if hasattr(fl, "Result") and hasattr(value, "_repr_mimebundle_") and not hasattr(value, "get_params"):
                    save_result(value, results, name)
            except Exception as error:
                print(f"{name}: {error!r:.150}", flush=True)
        archive.writestr("numbers.json", json.dumps(numbers))


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    write(*sys.argv[1:])
