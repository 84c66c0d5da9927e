"""What Python declares is what the headers say."""

import ctypes
import re
import unittest
from pathlib import Path

from tersum import _library

HEADERS = "".join(path.read_text(encoding="utf-8") for path in (_library.prefix() / "include/tersum").rglob("c_*.h"))
TEXT = re.sub(r"/\*.*?\*/", "", HEADERS, flags=re.S)


def declared(type_):
    """The ctypes type of a C type."""
    if "*" in type_ or "[" in type_:
        return ctypes.c_char_p if re.match(r"const char\s*\*[^*]*$", type_) else ctypes.c_void_p
    return {"size_t": ctypes.c_size_t, "int": ctypes.c_int, "tersum_delta_place_t": ctypes.c_int, "int64_t": ctypes.c_int64, "uint64_t": ctypes.c_uint64,
            "double": ctypes.c_double, "tersum_dtype_t": ctypes.c_int, "tersum_op_t": ctypes.c_int,
            "tersum_named_kind_t": ctypes.c_int, "tersum_read_state_t": ctypes.c_void_p}[type_]


class Headers(unittest.TestCase):
    def test_functions(self):
        functions = dict(re.findall(r"TERSUM_API int tersum_(\w+)\((.*?)\);", TEXT, re.S))
        for line in _library._FUNCTIONS.strip().splitlines():
            name, *types = line.split()
            with self.subTest(name):
                parameters = [re.sub(r"\w+(\[\w+\])?$", r"\1", " ".join(parameter.split())).strip()
                              for parameter in re.sub(r"\(\*\w+\)\(.*?\)", "* callback", functions[name], flags=re.S).split(",")
                              if parameter != "void"]
                self.assertEqual([_library._TYPES[type_] for type_ in types], [declared(p) for p in parameters])

    def test_structures(self):
        for structure, name in ((_library.CallOptions, "call_options"), (_library.Gradient, "gradient"),
                                (_library.ExchangeOptions, "exchange_options"),
                                (_library.ExchangeStatistics, "exchange_statistics"),
                                (_library.WaitingGradient, "waiting_gradient"), (_library.ExchangeProgress, "exchange_progress"),
                                (_library.CheckpointInfo, "checkpoint_info"), (_library.Residual, "residual"),
                                (_library.NamedTensor, "named_tensor"), (_library.NamedCall, "named_call"),
                                (_library.Parameter, "parameter"), (_library.ParameterOptions, "parameter_options"),
                                (_library.ElasticStep, "elastic_step"), (_library.DeltaStatistics, "delta_statistics"),
                                (_library.DeltaShard, "delta_shard"),
                                (_library.SyncParameter, "sync_parameter"), (_library.SyncStatistics, "sync_statistics")):
            body = re.search(rf"struct tersum_{name} \{{(.*?)\}}", TEXT, re.S).group(1)
            members = [re.match(r"\s*(.*?)(\w+)$", member, re.S).groups() for member in body.split(";") if member.strip()]
            with self.subTest(name):
                self.assertEqual([field for field, _ in structure._fields_], [member for _, member in members])
                for (field, type_), (expected, _) in zip(structure._fields_, members):
                    self.assertEqual(ctypes.sizeof(type_), ctypes.sizeof(declared(expected.strip())), field)

    def test_names(self):
        def values(start, end):
            part = TEXT[TEXT.index(start):TEXT.index(end)]
            return {name.lower(): int(value) for name, value in re.findall(r"TERSUM_(\w+) = (\d+)", part)}
        self.assertEqual(_library.DTYPES, values("TERSUM_FLOAT32 =", "tersum_op_t;"))
        self.assertEqual(_library.OPERATORS, values("TERSUM_AVERAGE =", "tersum_stage_t;"))
        reasons = values("TERSUM_REASON_NONE =", "tersum_last_error_reason(void")
        self.assertEqual({name.replace("_", ""): number for name, number in reasons.items()},
                         {f"reason{name}".lower(): i for i, name in enumerate(_library.REASONS)})
        kinds = {f"named_{name}": number for name, number in _library.NAMED_KINDS.items()}
        self.assertEqual(kinds, {name: int(value) for name, value in
                                 re.findall(r"TERSUM_(\w+) = (\d+)", TEXT.lower().replace("tersum_named", "TERSUM_named"))})
        stages = values("TERSUM_STAGE_PLANNED =", "struct tersum_config")
        self.assertEqual({f"stage_{name}": i for i, name in enumerate(_library.STAGES)}, stages)
