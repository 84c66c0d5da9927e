"""Variables take what people type, and an error suggests the right word or none."""

import os
import re

import pytest
import tersum
from settings_support import exchange, info, values_of
from tersum import _names, _settings
from tersum._communicator import _configuration
from tersum_auto import _waiting

SPELLINGS = {
    "LOG": {"INFO": "info", "Warning": "warn", "FATAL": "error", "0": "off", "1": "info"},
    "TCP_STEERING": {"0": "off", "1": "on", "False": "off", "YES": "on", "OFF": "off"},
    "ENCRYPT": {"0": "none", "off": "none", "1": "tls", "TLS": "tls"},
    "PLAN": {"0": "off", "true": "auto", "Auto": "auto"},
    "TRANSPORT": {"TCP": "tcp", '"tcp"': "tcp"},
    "POLICY": {"FIFO": "fifo"},
    "BUCKET_BYTES": {
        **dict.fromkeys(["64mb", "64 MB", "64mib", "64Mi", "0.0625g", "67108864"], "64M"),
        **{"1.5M": "1536K", ".5k": "512", "1e6": "1000000", "0.1M": "104858", "9 bytes": "9"},
    },
    "SLICE_BYTES": {"auto": ""},
    "THREADS": {"+2": "2", "2.0": "2", "Auto": ""},
    "SEED": {"18446744073709551615": "18446744073709551615"},
    "TIMEOUT_MS": {"5s": "5000", "1.5 min": "90000", "250MS": "250", "1e3": "1000"},
    "SPIN_US": {"2ms": "2000"},
    "STALL_WARNING_MS": {"off": "0"},
    "RATE_LIMIT": {
        **dict.fromkeys(["10gbit/s", "10Gbit", "10 Gb/s", "10Gbps", "10GBIT/S"], "10gbit"),
        **{"2.5 Mbits/s": "2.5mbit", "0": "", "off": ""},
    },
    "EMULATE": {"1Gbit/s, 50 µs; 1 = 100Mbps,4X": "1gbit,50us;1=100mbit,4x", "none": ""},
    "PORT_RANGE": {"7000 - 7009": "7000-7009"},
    "ALGORITHM": {"Ring": "ring", "64kb: OneShot, TwoShot": "64kb:oneshot,twoshot"},
    "COMPRESSOR": {
        **{"Preset:Lean": "preset:lean", "TopK:K=5+EF": "topk:k=5+ef"},
        **{"None": "none", "off": "none", "0": "none"},
    },
    "COMPRESSOR_RULES": {
        "Head.*=FP16;\r\n*=none": "Head.*=FP16; *=none",
        "Head.*=FP16\r\n\n  *=none\n": "Head.*=FP16; *=none",
    },
    "JOB": {"Nightly": "Nightly"},
    "TRACE": {"Traces": "Traces", "0": ""},
    "AUTO": {"PRESET:LEAN": "preset:lean", "None": "none"},
    "TORCH_OVERLAP": {"True": "1", "off": "0"},
    "TORCH_SYNC": {"off": ""},
    "TORCH_WEIGHTS": {"Delta": "delta", "DELTA: share=GPU": "delta:share=gpu", "0": "none"},
    "TORCH_ACCUMULATION": {"LOCAL": "local", "Off": "none"},
}
SURROUNDINGS = ["{}", "{}\r", "{}\r\n", " {} ", "\t{}\n", "\ufeff{}\u00a0", "\u3000{}\u200b"]


@pytest.fixture(autouse=True)
def without_variables(monkeypatch):
    for name in [name for name in os.environ if name.startswith("TERSUM_")]:
        monkeypatch.delenv(name)


def error_of(name, value):
    """Returns what a program is told that starts with this variable, or ""."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(f"TERSUM_{name}", value)
        try:
            with _configuration({}):
                return ""
        except tersum.InvalidArgument as error:
            return str(error)


def suggestions_in(message):
    return re.findall(r"did you mean '?(\w+)", message)


@pytest.mark.everyday
@pytest.mark.parametrize("name", SPELLINGS)
def test_a_value_is_read_however_it_is_spelt_and_surrounded(name, monkeypatch):
    for typed, usual in SPELLINGS[name].items():
        for text in (surrounding.format(typed) for surrounding in SURROUNDINGS):
            assert error_of(name, text) == ""
            monkeypatch.setenv(f"TERSUM_{name}", text)
            assert _settings.variable(f"TERSUM_{name}") == usual, repr(text)


def test_the_library_holds_the_values_that_python_reads():
    first = {name: next(iter(spellings.items())) for name, spellings in SPELLINGS.items()}
    status, document = info(**{name: f" {typed}\r" for name, (typed, _) in first.items()})
    assert (status, document["problems"]) == (0, [])
    expected = {name: usual for name, (_, usual) in first.items()} | {"SLICE_BYTES": "0"}
    assert values_of(document).items() >= expected.items()


def test_python_gets_numbers_and_switches_from_the_library(monkeypatch):
    for typed, number in {"'1.5 mb'\r": 1536 << 10, "010": 10, "": 25 << 20, "?": 25 << 20}.items():
        monkeypatch.setenv("TERSUM_BUCKET_BYTES", typed)
        assert _settings.number("TERSUM_BUCKET_BYTES") == number
    for typed, is_on in {'"Y"\r': True, "\u00a0Disabled": False, "": False, "2": None}.items():
        monkeypatch.setenv("HOROVOD_STALL_CHECK_DISABLE", typed)
        assert _settings.switch("HOROVOD_STALL_CHECK_DISABLE") is is_on


def test_tersum_auto_takes_the_librarys_words_for_off(monkeypatch):
    for name in _waiting._FURTHER:
        monkeypatch.setenv(f"TERSUM_{name}", '"Disabled"\r')
    assert not _waiting._is_asked_for()
    monkeypatch.setenv("TERSUM_TORCH_OVERLAP", "y")
    assert _waiting._is_asked_for()


def test_a_fraction_is_read_exactly():
    for tenths in range(1, 2000, 7):
        typed = f"{tenths // 10}.{tenths % 10}"
        assert _settings.spelling("TERSUM_TIMEOUT_MS", f"{typed}h") == str(tenths * 360_000)
        assert _settings.spelling("TERSUM_RATE_LIMIT", f"{typed}Gb/s") == f"{tenths / 10:g}gbit"


def test_brackets_in_a_pattern_stand_for_themselves():
    names = ["a0", "a[0]", "a[01]", "a[", "a]"]
    for glob, matched in {"a[01]": ["a[01]"], "a[?]": ["a[0]"], "a[": ["a["], "?]": ["a]"]}.items():
        assert list(filter(_names.pattern_of(glob).fullmatch, names)) == matched


def test_every_default_and_every_blank_value_passes_with_a_windows_line_end():
    defaults = values_of(info()[1])
    for values in defaults, dict.fromkeys(defaults, ""):
        status, document = info(**{name: f"{value}\r" for name, value in values.items()})
        assert (status, values_of(document)) == (0, defaults)


def test_a_secret_of_spaces_stays_a_secret():
    assert values_of(info(SECRET="  ")[1])["SECRET"] == "***"


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("BUCKET_BYTES", "1,5M", "suffixes K, M, G, T"),
        ("BUCKET_BYTES", "1.5", "suffixes K, M, G, T"),
        ("BUCKET_BYTES", "6\r4M", r'"6\x0d4M"'),
        ("PORT_RANGE", "7000\u20137009", r"7000\xe2\x80\x937009"),
        ("TIMEOUT_MS", "1,000", "milliseconds"),
        ("TIMEOUT_MS", "10us", "milliseconds"),
        ("RATE_LIMIT", "10GB/s", "in bits a second"),
        ("RATE_LIMIT", "10 MBps", "in bits a second"),
        ("EMULATE", "1GB/s", "neither a rate"),
        ("EMULATE", "1gbit 50us", '"1gbit 50us" is not allowed'),
        ("TRANSPORT", "1", "allowed: auto, tcp, shm, ucx"),
        ("ALGORITHM", "tree", "allowed: auto, direct"),
        ("COMPRESSOR", "int8", "tersum-info lists all methods"),
        *(("BUCKET_BYTES", text, "suffixes") for text in ["M", "nan", "infK", "1e999", "0x10"]),
        *(("BUCKET_BYTES", text, "suffixes") for text in ["1 000", "64Mbit", "5s", "9" * 400]),
        *(("TIMEOUT_MS", text, "milliseconds") for text in ["s", "nan", "1e300h", "5m", "1,5s"]),
        *(("RATE_LIMIT", text, "in bits a second") for text in ["10", "10G", "nan gbit", "5ms"]),
        ("RATE_LIMIT", "2tbit", "1kbit to 1000gbit"),
    ],
)
def test_an_ambiguous_value_is_refused_and_shown_in_full(name, value, words):
    assert words in error_of(name, value)


@pytest.mark.everyday
def test_a_name_close_to_a_setting_is_an_error_that_suggests_it():
    for right, names in {
        "BUCKET_BYTES": "BUCKET_SIZE BUCKET_MB BUCKETBYTES",
        "LOG": "Log LOGG",
        "INTERFACE": "INTERFCAE",
        "ENCRYPT": "ENCRYPTION",
        "EMULATE": "EMULATION",
        "TIMEOUT_MS": "TIMEOUT TIMEOUT_SECONDS",
        "COMPRESSOR": "COMPRESSION COMPRESER TORCH_COMPRESSOR",
        "PLUGINS": "PLUGIN",
        "AUTO": "ATUO",
        "TORCH_WEIGHTS": "WEIGHTS TORCH_WEIGHT",
    }.items():
        for name in names.split():
            assert suggestions_in(error_of(name, "1")) == [f"TERSUM_{right}"], name


@pytest.mark.parametrize(
    ("name", "value", "right"),
    [
        ("COMPRESSOR", "top_k", "topk"),
        ("COMPRESSOR", "fp32", None),
        ("COMPRESSOR", "preset:laen", "lean"),
        ("COMPRESSOR", "topk:ration=0.1", "ratio"),
        ("COMPRESSOR", "fp4", None),
        ("COMPRESSOR", "gzip", None),
        ("COMPRESSOR", "topk+nesterov", None),
        ("COMPRESSOR", "preset:fast", None),
        ("COMPRESSOR", "qint:levels=4", None),
        ("COMPRESSOR_RULES", "*=sign+eff", "ef"),
        ("TRANSPORT", "TPC", "tcp"),
        ("TRANSPORT", "udp", None),
        ("TRANSPORT", "nccl", None),
        ("POLICY", "lifo", None),
        ("TCP_STEERING", "of", None),
        ("LOG", "2", None),
        ("LOG", "inof", "info"),
        ("ALGORITHM", "tree", None),
        ("ALGORITHM", "one-shot", "oneshot"),
    ],
)
def test_a_wrong_value_gets_the_right_suggestion_or_none(name, value, right):
    message = error_of(name, value)
    assert "is not allowed" in message
    assert suggestions_in(message) == ([right] if right else [])


def test_a_name_that_is_close_to_no_setting_is_only_warned_of():
    names = "HOME VERSION DIR PATH PREFIX PORT HOST CYCLE_TIME TOTAL_SIZE LOG_DIR TORCH_HOME"
    status, document = info(**dict.fromkeys(names.split(), "x"))
    assert (status, document["problems"]) == (0, [])
    warned = [warning.split()[0] for warning in document["warnings"]]
    assert warned == sorted(f"TERSUM_{name}" for name in names.split())
    output = exchange(HOME="/opt/tersum")
    assert (output.count("TERSUM_HOME is not a setting"), output.count("dense 3.0")) == (1, 2)


def test_a_program_cannot_set_such_a_name():
    with pytest.raises(tersum.InvalidArgument, match="TERSUM_HOME: unknown setting"):
        tersum.make_ticket(home="x")


def test_tersum_info_shows_the_variables_of_the_package():
    given = {"AUTO": "preset:lean", "TORCH_SYNC": "DiLoCo:Steps=8", "TORCH_WEIGHTS": "qint:bits=8"}
    status, document = info(**given)
    assert status == 0 and values_of(document).items() >= given.items()


def test_tersum_info_checks_them():
    wrong = {
        "AUTO": ("preset:len", "did you mean 'lean'"),
        "TORCH_ACCUMULATION": ("host", "write local"),
        "TORCH_ALL_CALLS": ("2", "use 1 or 0"),
        "TORCH_OVERLAP": ("maybe", "use 1 or 0"),
        "TORCH_SYNC": ("dilocco", "did you mean 'diloco'"),
        "TORCH_SYNK": ("diloco", "did you mean TERSUM_TORCH_SYNC"),
        "TORCH_WEIGHTS": ("qint+ef", "without state"),
    }
    status, document = info(**{name: value for name, (value, _) in wrong.items()})
    assert (status, len(document["problems"])) == (1, len(wrong))
    for problem, (name, (_, words)) in zip(document["problems"], wrong.items()):
        assert problem.startswith(f"TERSUM_{name}: ") and words in problem
    status, document = info(AUTO="1", TORCH_WEIGHTS="deltas")
    assert status == 1 and "no switch" in document["problems"][0]
    assert "write delta" in document["problems"][1]
