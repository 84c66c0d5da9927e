"""The modules for TensorFlow and Keras keep the names and arguments of earlier releases.

tests/compatibility cannot import them. After adding names, run this file as a program, with
tests/compatibility on PYTHONPATH, and put its output into interface.json.
"""

import json
from pathlib import Path

from interface import accepts, python_names

MODULES = [f"tersum.horovod.{name}" for name in ("tensorflow", "keras", "keras.callbacks")]


def test_the_recorded_names_take_the_recorded_calls():
    recorded = json.loads(Path(__file__).with_name("interface.json").read_text())
    now = python_names(MODULES)
    assert recorded.keys() <= now.keys()
    assert [n for n, words in recorded.items() if words and not accepts(now[n], words)] == []


if __name__ == "__main__":
    # A class's members without parameters are properties, which come from Keras.
    names = {
        name: words
        for name, words in python_names(MODULES).items()
        if words is not None or name.rpartition(".")[0] in MODULES
    }
    lines = (f" {json.dumps(name)}: {json.dumps(words)}" for name, words in names.items())
    print("{\n" + ",\n".join(lines) + "\n}")
