"""The README's first program, with only its port changed."""

import re
import sys

import pytest

from harness.children import run
from harness.programs import ROOT

URL = "pulsar://127.0.0.1:6650"


@pytest.mark.vela_only
def test_the_example_gets_its_message(broker):
    example = re.search(r"(?s)```python\n(.*?)```", (ROOT / "README.md").read_text())[1]
    assert URL in example
    assert "b'hello'" in run(sys.executable, "-c", example.replace(URL, broker.url)).splitlines()
