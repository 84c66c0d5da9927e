"""The --config-file of horovodrun gives the flags that it means, or names its fault."""

import pytest
from tersum.horovod.runner import _config_file, launch

CLEAN = "params:\n  fusion_threshold_mb: 10\nstall_check:\n  enabled: false\n"
DEFAULTS = vars(launch._parser().parse_args([]))


def flags_of(folder, text, encoding="utf-8"):
    (folder / "job.yaml").write_bytes(text.encode(encoding))
    return _config_file.flags_in(str(folder / "job.yaml"), DEFAULTS)


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (CLEAN.replace("\n", "\r\n"), "utf-8-sig"),
        (CLEAN, "utf-16"),
        ("# F\u00fcr L\u00e4ufe \u2013 caf\u00e9\n" + CLEAN, "cp1252"),
        (CLEAN.replace("enabled", "Enabled\u00a0"), "utf-8"),
        (CLEAN.replace("false", "'False'"), "utf-8"),
        (CLEAN + "timeline:\nlogging:\n  level:\nautotune: {enabled: no}\n", "utf-8"),
    ],
)
def test_it_may_be_saved_and_typed_in_other_ways(tmp_path, text, encoding):
    assert flags_of(tmp_path, text, encoding) == ["--fusion-threshold-mb=10", "--no-stall-check"]


def test_values_stay_as_they_are_typed(tmp_path):
    text = "timeline: {filename: 1.10}\nparams: {fusion_threshold_mb: 010}"  # YAML has 1.1 and 8.
    assert flags_of(tmp_path, text) == ["--timeline-filename=1.10", "--fusion-threshold-mb=010"]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (CLEAN + "params:\n  cycle_time_ms: 1\n", "line 5: 'params' stands twice"),
        (CLEAN.replace("enabled", "enable"), "line 4: 'enable' is no setting"),
        (CLEAN.replace("false", "never"), "line 4: 'never' is neither true nor false"),
        (CLEAN.replace("  enabled", "\u00a0enabled"), "indented with a no-break space"),
        (CLEAN.replace("10", "[1, 2]"), "line 2: this sequence stands where a single value"),
        (CLEAN.replace("10", "off"), "takes a value"),
        (CLEAN + "timeline: {filename: caf\u00e9}", "save it as UTF-8"),
        ("controller: verbose", "is none of the controllers"),
        pytest.param("- " * 2000, "nested too deeply", id="deep"),
        pytest.param("#" * 70_000, "limit of 64 KiB", id="large"),
        pytest.param("a" * 60_000, "stands where sections", id="long"),
    ],
)
def test_what_could_be_misread_is_refused(tmp_path, text, cause):
    with pytest.raises(ValueError, match=cause) as refusal:
        flags_of(tmp_path, text, "latin-1" if "UTF-8" in cause else "utf-8")
    assert len(str(refusal.value)) < 1000


def test_an_endless_file_is_refused():
    with pytest.raises(ValueError, match="limit of 64 KiB"):
        _config_file.flags_in("/dev/zero", DEFAULTS)
