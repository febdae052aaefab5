"""The schema of saved results agrees with the classes, values survive it, and a file can do nothing beyond it."""

import dataclasses
import datetime
import decimal
import enum
import functools
import inspect
import re
import sys
import tracemalloc
import zoneinfo

import jax.numpy as jnp
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as numpy_st
from releases.stored_pickles import assigned_attributes

import fallline as fl
from fallline._saving.decoding import decode_content
from fallline._saving.encoding import Encoder
from fallline._saving.schema import find_class, find_tag, read_schema, select_fields
from fallline._stored.field_names import current_name, stored_name
from fallline.core.checkpoints.array_file import read_arrays, write_arrays
from fallline.core.results._outcome import Outcome

# These have kinds of their own in a file, or are left out of it.
UNLISTED = {"Calls", "Verdict", "Profiler", "Piece", "Outcome", "Result", "Fit", "Fits", "Watch", "Layer"}
UNSTORED_FIELDS = {"Uncertainty": {"profiler"}}


def list_own_classes():
    return [find_class(tag) for tag, row in read_schema().items() if row.place.startswith("fallline.")]


def list_fields(cls):
    if issubclass(cls, enum.Enum):
        return []
    if issubclass(cls, tuple):
        return cls._fields
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    return [*inspect.get_annotations(cls), *assigned_attributes(cls.__init__)]


@pytest.mark.slow
def test_the_schema_has_every_field_of_its_classes():
    faults = []
    for cls in list_own_classes():
        fields = dict.fromkeys(set(list_fields(cls)) - UNSTORED_FIELDS.get(cls.__name__, set()))
        assert all(current_name(cls, name) == name for name in fields), f"{cls} has the stored name of another field"
        if missing := sorted(stored_name(cls, name) for name in fields.keys() - select_fields(cls, fields).keys()):
            faults.append(f'add {missing} to the fields of "{find_tag(cls)}"')
    assert not faults, "in src/fallline/_saving/saved_classes.toml:\n" + "\n".join(faults)


def list_subclasses(cls):
    return {found for subclass in cls.__subclasses__() for found in (subclass, *list_subclasses(subclass))}


def list_annotated_classes(cls):
    words = re.findall(r"\w+", " ".join(str(kind) for kind in inspect.get_annotations(cls).values()))
    return [value for value in map(vars(sys.modules[cls.__module__]).get, words) if isinstance(value, type)]


@pytest.mark.slow
def test_the_schema_has_every_result_and_the_classes_of_its_fields():
    needed = {found for cls in list_own_classes() for found in list_annotated_classes(cls)}
    needed = {cls for cls in needed if dataclasses.is_dataclass(cls) or issubclass(cls, tuple | enum.Enum)}
    own = {cls for cls in needed | list_subclasses(Outcome) if cls.__module__.startswith("fallline.")}
    rows = [
        f"{cls.__module__}:{cls.__name__}"
        for cls in own
        if not find_tag(cls) and cls.__name__ not in UNLISTED and not issubclass(cls, fl.Solver | fl.Problem)
    ]
    assert not rows, "add rows to src/fallline/_saving/saved_classes.toml for:\n" + "\n".join(rows)


# ---- round trips

ZONES = st.sampled_from(
    [zoneinfo.ZoneInfo("Europe/Berlin"), datetime.UTC, datetime.timezone(datetime.timedelta(hours=5, minutes=30))]
)
INSTANTS = st.datetimes(datetime.datetime(1975, 1, 1), datetime.datetime(2035, 1, 1), timezones=st.just(datetime.UTC))
ZONED_TIMES = st.builds(datetime.datetime.astimezone, INSTANTS, ZONES)
LABELS = st.one_of(st.none(), st.booleans(), st.integers(), st.text(max_size=5), st.dates(), st.timedeltas())
SCALARS = st.one_of(
    LABELS,
    st.floats(),
    st.decimals(allow_nan=False),
    ZONED_TIMES.map(pd.Timestamp),
    st.sampled_from([pd.NA, pd.NaT, pd.Timedelta(1, "ns"), decimal.Decimal("0.10"), range(2, 9, 3), 1 - 2j]),
    numpy_st.arrays(
        st.sampled_from(["?", "i1", "u8", "f2", "f8", "c8", "M8[D]", "m8[ns]"]), numpy_st.array_shapes(min_side=0)
    ),
)
VALUES = st.recursive(
    SCALARS, lambda parts: st.lists(parts) | st.lists(parts).map(tuple) | st.dictionaries(LABELS, parts), max_leaves=6
)
HOURS = pd.date_range("2024-03-31", periods=4, freq="h", tz="Europe/Berlin")
COLUMNS = [
    *(pd.Index(["02100", "b", None, "b"], dtype=dtype) for dtype in (None, object, "string", "category")),
    *(pd.Index([1, None, 3, 0], dtype=dtype) for dtype in ("Int64", "Float32", "int8[pyarrow]", float)),
    pd.Index([2**62 + 1, None, 3, 0], dtype="UInt64"),
    pd.Index([True, None, False, True], dtype="boolean"),
    pd.CategoricalIndex(list("abab"), list("cba"), ordered=True),
    pd.RangeIndex(3, 15, 3),
    HOURS,
    HOURS.as_unit("s").tz_convert("dateutil/Asia/Tokyo").tz_convert("Asia/Tokyo"),
    HOURS.tz_convert(datetime.timezone(datetime.timedelta(hours=-3))),
    HOURS.tz_localize(None).insert(0, pd.NaT)[:4],
    HOURS - HOURS[0],
    HOURS.astype(pd.ArrowDtype(pa.timestamp("ns", "Europe/Berlin"))),
    pd.Index(HOURS.date, dtype="date32[pyarrow]"),
    pd.Index(list("abcd"), dtype=pd.ArrowDtype(pa.string())),
    pd.period_range("2024", periods=4, freq="Q-NOV"),
    pd.period_range("2024", periods=4, freq="M"),
    pd.interval_range(0, 4, closed="left"),
    pd.CategoricalIndex(pd.cut([1, 2, 3, 9], 2)),
    pd.CategoricalIndex(HOURS),
]
INDEXES = st.sampled_from([*COLUMNS, pd.MultiIndex.from_arrays([HOURS, COLUMNS[3]], names=["hour", None])])
repeatable = settings(derandomize=True, deadline=None, database=None, max_examples=60)


def copy_through_file(value, folder):
    fields = Encoder(arrays := []).encode(value)
    write_arrays(folder / "value", arrays, {"fields": fields})
    stored, header = read_arrays(folder / "value")
    return decode_content(header["fields"], list(stored.values()))


@pytest.fixture(scope="module")
def copy(tmp_path_factory):
    return functools.partial(copy_through_file, folder=tmp_path_factory.mktemp("values"))


@repeatable
@given(VALUES)
def test_values_survive_a_file(copy, value):
    def describe(value):
        return re.sub(r"tz='[^']*'", "", repr(value))  # Each version of pandas has its own class for a zone.

    assert describe(copy(value)) == describe(value)


@repeatable
@given(ZONED_TIMES)
def test_a_time_keeps_its_zone(copy, time):
    half_year = datetime.timedelta(days=180)
    for original in (time, pd.Timestamp(time)):
        assert copy(original).isoformat() == original.isoformat()
        assert (copy(original) + half_year).utcoffset() == (original + half_year).utcoffset()


@repeatable
@given(
    st.lists(st.tuples(st.sampled_from(["a", "b", 1]), st.sampled_from(COLUMNS)), max_size=4), INDEXES, st.booleans()
)
def test_a_table_keeps_its_types_and_repeated_names(copy, columns, index, is_empty):
    table = pd.DataFrame({position: column for position, (_, column) in enumerate(columns)}, range(4))
    table = table.set_axis([name for name, _ in columns], axis=1).set_axis(index).iloc[: 0 if is_empty else 4]
    pd.testing.assert_frame_equal(copy(table), table, check_exact=True, check_index_type=True)


@pytest.mark.parametrize("index", COLUMNS, ids=lambda index: str(index.dtype))
def test_an_index_and_a_column_keep_their_types(copy, index):
    pd.testing.assert_index_equal(copy(index), index, exact=True)
    series = pd.Series(index, index, name=("a", 1))
    pd.testing.assert_series_equal(copy(series), series, check_exact=True)


def test_wide_text_and_a_much_shared_array_survive(copy):
    text = np.array(["a"] * 2000 + ["b" * 2000])
    assert copy(text).tolist() == text.tolist()
    assert [part.sum() for part in copy([np.ones(5000)] * 300)] == [5000] * 300


# ---- files that `save` has not written


def solution_holding(tmp_path, content, arrays=(), **header):
    """Write a file of a solution whose point is this encoded content."""
    status = fl.Status(fl.Ending.CONVERGED, 1, -1)
    solution = fl.Solution(x=0.0, measures={"value": 0.0}, status=status, steps=1, history={}, calls=fl.Calls())
    fields = Encoder(stored := list(arrays)).encode(solution)
    fields["Solution"]["x"] = content
    write_arrays(tmp_path / "file", stored, {"kind": "solution", "fields": fields, **header})
    return tmp_path / "file"


def listed(*items):
    return {"list": list(items)}


POINTS = np.eye(2, dtype=np.float32)
EMPTY = np.zeros(0, int)
NORMAL = {"distribution": "norm"}
HUGE = {
    "text": ({"labels": Encoder([]).encode(["<U20000000", (1,), ["a"]])}, []),
    "fields": ({"labels": Encoder([]).encode(["20000000f8,f8", (1,), [0]])}, []),
    "range": ({"pandas": listed("Index", {"range": listed(0, 10**7, 1)}, listed(None))}, []),
    "rows": ({"sparse": listed({"array": 0}, {"tuple": [{"array": 0}] * 2}, {"tuple": [10**8, 1]})}, [EMPTY]),
    "copies": (listed(*[{"masked": listed({"array": 0}, {"array": 0})}] * 1000), [np.ones(20_000)]),
    "constant column": ({"pandas": listed("Series", 1.0, {"pandas": listed("range index", 0, 10**8, 1, None)})}, []),
    "broadcast": (
        {"frozen": listed(NORMAL, {"tuple": [{"array": 0}, {"array": 1}]}, {"dict": {}})},
        [np.ones((3000, 1)), np.ones(3000)],
    ),
}


@pytest.mark.parametrize(("content", "arrays"), HUGE.values(), ids=HUGE)
def test_a_small_file_allocates_little(content, arrays, tmp_path):
    def load():
        try:
            return fl.load(file)
        except fl.CheckpointError:
            return None

    file = solution_holding(tmp_path, content, arrays)
    load()  # which imports what it needs
    tracemalloc.start()
    try:
        load()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 5e6


def test_a_file_cannot_call_the_users_function(tmp_path):
    calls = []
    status = {"record": listed("core.Quality", {"dict": {"freeze": {"function": 0}}})}
    old_status = {"object": listed("fallline.core.results.result:Quality", listed(), status["record"]["list"][1])}
    for family in (status, old_status, {"function": 0}):
        content = {"frozen": listed(family, {"tuple": ["rm"]}, {"dict": {}})}
        with pytest.raises(fl.CheckpointError):
            fl.load(solution_holding(tmp_path, content, functions=["f"]), model=calls.append)

    # An attribute cannot take the place of a method.
    content = {"record": listed("core.Quality", {"dict": {"beats_baseline": {"function": 0}, "name": "n"}})}
    assert vars(fl.load(solution_holding(tmp_path, content, functions=["f"]), model=calls.append).x) == {"name": "n"}
    assert not calls


def test_loading_a_plan_does_not_call_its_cost(tmp_path):
    def cost(x, y):
        calls.append(None)
        return jnp.sum(jnp.abs(x - y))

    calls = []
    fl.save(tmp_path / "plan", fl.transport.sinkhorn(fl.transport.costs(POINTS, POINTS + 1, cost), eta=1.0))
    calls.clear()
    assert isinstance(fl.load(tmp_path / "plan", model=cost), fl.transport.Plan) and not calls


@pytest.mark.parametrize("zone", ["dateutil//etc/passwd", "../UTC", "/etc/localtime"])
def test_a_zone_is_no_path(zone, tmp_path):
    content = {"pandas": listed("timestamp", Encoder([]).encode(np.datetime64("2024", "s")), zone)}
    with pytest.raises(fl.CheckpointError, match="the name of a time zone"):
        fl.load(solution_holding(tmp_path, content))
