"""Read the numbers of a pickle by the names that its release had for them."""

import re
from operator import attrgetter

from fallline._stored.places import place_of
from fallline._stored.renamed import PICKLED_ATTRIBUTES, STORED_FIELDS

# Properties, and the fields of named tuples. No file holds their names, so the library has no row for them.
RENAMED = {
    "bilevel.bo_rep:BoRep": {"measures": "uses_measured_curvature"},
    "descent.rapgrad_rapdual:ProximalState": {"component_calls": "calls.component"},
    "descent.target_surrogate:TargetState": {"target_gradients": "calls.target_gradient"},
    "distributed.cluster.workers:Workers": {"devices": "num_devices", "local": "workers_per_device"},
    "federated._training.variables:Variables": {"are_changed": "changes_variables"},
    "inference.calendar_terms:Terms": {"size": "num_coefficients"},
    "landscape.activations:Activations": {"examples": "num_examples", "units": "num_units"},
}
RENAMED_KEYS = {".numbers['eta']": ".numbers['learning_rate']"}


def read_path(value, path):
    """Evaluate an expression such as `.state.here[0]`."""
    for name, index in re.findall(r"""\.(\w+)|\[('[^']*'|"[^"]*"|\d+)\]""", RENAMED_KEYS.get(path, path)):
        value = attrgetter(find_current_name(type(value), name))(value) if name else value[eval(index)]
    return value


def find_current_name(cls, name):
    for place in map(place_of, cls.__mro__):
        for table in (STORED_FIELDS, PICKLED_ATTRIBUTES, RENAMED):
            if name in table.get(place, {}):
                return table[place][name]
    return name
