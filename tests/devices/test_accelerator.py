"""What needs a fresh process: the simulated device, whose import cannot be undone, and the start of JAX."""

import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch")
pytestmark = [pytest.mark.slow, pytest.mark.extended]


def run_python(*arguments, environment):
    child = subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True, check=False)
    assert child.returncode == 0, child.stdout + child.stderr
    return child.stdout


def test_the_tools_work_on_a_simulated_device(child_environment):
    tests = Path(__file__).with_name("on_device.py")
    output = run_python("-m", "pytest", "-q", "-p", "no:cacheprovider", tests, environment=child_environment)
    assert "passed" in output and "skipped" not in output


@pytest.mark.parametrize("choice", [None, "true"])
def test_jax_reserves_the_memory_of_a_gpu_only_at_the_users_request(choice, child_environment):
    settings = child_environment | {"XLA_PYTHON_CLIENT_PREALLOCATE": choice}
    program = (
        "import fallline; from jaxlib import xla_client; from jax._src import xla_bridge;"
        "assert not xla_bridge.backends_are_initialized();"
        "print(xla_client.generate_pjrt_gpu_plugin_options()['preallocate'])"
    )
    output = run_python("-c", program, environment={name: value for name, value in settings.items() if value})
    assert output.strip() == str(bool(choice))
