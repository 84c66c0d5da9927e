"""Rules and saved state find the parameters that their names mean, and no others."""

import pytest
from tersum._names import present_names, renamed, without_wrappers
from tersum.torch._gradients import rules
from tersum.torch._gradients.rules import Choice, Parent, Rule
from torch import nn


@pytest.fixture(autouse=True)
def without_settings(monkeypatch):
    monkeypatch.delenv("TERSUM_COMPRESSOR", raising=False)
    monkeypatch.delenv("TERSUM_COMPRESSOR_RULES", raising=False)
    monkeypatch.setattr(rules, "defaults", [])
    monkeypatch.setattr(rules, "_settled", set())


def tied():
    model = nn.ModuleDict({name: nn.Linear(2, 2, bias=False) for name in ("embed", "head")})
    model["head"].weight = model["embed"].weight
    return model


def test_only_whole_components_of_wrappers_are_removed():
    assert (
        without_wrappers("_orig_mod.a._checkpoint_wrapped_module._fsdp_wrapped_module.w") == "a.w"
    )
    assert without_wrappers("_orig_mod") == ""
    assert without_wrappers("my_orig_mod._orig_model.w") == "my_orig_mod._orig_model.w"


def test_a_saved_name_changes_only_if_it_has_one_partner():
    plain, compiled, sharded = "a.w", "a._orig_mod.w", "a._fsdp_wrapped_module.w"
    assert renamed({compiled: 1, "b": 2, "gone": 3}, ["b", plain]) == {plain: 1, "b": 2, "gone": 3}
    assert present_names([plain, compiled], [plain, sharded]) == {plain: plain, compiled: sharded}
    for saved, names in (
        ([plain], [compiled, sharded]),
        ([compiled, sharded], [plain]),
        ([compiled, sharded], []),
        ([plain, compiled], [plain]),
    ):
        assert present_names(saved, names) == dict(zip(saved, saved))


def test_arguments_come_before_the_launcher_and_the_environment(monkeypatch):
    assert Choice.of().is_dense and Choice.of("none").is_dense
    assert not Choice.of("none", {"a": "sign"}).is_dense
    monkeypatch.setenv("TERSUM_COMPRESSOR", " fp16 ")
    assert (Choice.of().spec, Choice.of("none").spec) == ("fp16", "none")
    assert not Choice.of().is_dense
    rules.defaults.append("bf16")
    assert (Choice.of().spec, Choice.of("sign").spec) == ("bf16", "sign")
    monkeypatch.setenv("TERSUM_COMPRESSOR_RULES", " a* = topk:ratio=0.1+ef ;; b=none;")
    assert not Choice.of("none").is_dense
    assert rules.rules_of(Choice.of()) == [("a*", "topk:ratio=0.1+ef"), ("b", "none")]
    own = Choice.of("none", {"z": "none", "y": "fp16"})
    assert rules.rules_of(own) == [("z", "none"), ("y", "fp16")]
    assert not own.can_keep_state
    assert rules.rules_of(rules.for_gradients(Choice.of(), ["ab", "c"])) == [
        ("a*", "topk:ratio=0.1+ef")
    ]
    assert rules.rules_of(rules.for_gradients(Choice.of(), ["c"])) == []


@pytest.mark.parametrize("text", ["weight", "=none"])
def test_a_malformed_rule_is_refused_by_its_number(text):
    with pytest.raises(RuntimeError, match=f"rule 2 '{text}'"):
        rules.rules_of(Choice("", f"a=none; {text}"))


def test_a_pattern_matches_whole_names_and_has_two_wildcards():
    names = ["a.w", "a.w2", "axw", "ba.w", ".w", "a[0]", "a0"]
    for glob, right in {
        "a.w": ["a.w"],
        "?.w": ["a.w"],
        "*.w": ["a.w", "ba.w", ".w"],
        "a[0]": ["a[0]"],
    }.items():
        assert [one for one in names if Rule(glob, "").matches(["other", one])] == right
    for glob, shards, right in ("a", 2, True), ("a[?]", 10, True), ("a[?]", 11, False):
        assert Rule(glob, "").matches_module(["b", "a"], shards) == right


def test_a_rule_may_use_a_tied_name_or_the_name_in_an_outer_module():
    model = tied()
    assert rules.module_aliases(model, "") == ["root"]
    assert rules.module_aliases(model, "a._orig_mod") == ["a._orig_mod", "a"]
    rules.parents[model] = Parent("net._orig_mod", ())
    names = rules.parameter_names(model)
    starts = "", "net._orig_mod.", "net."
    aliases = [f"{start}{layer}.weight" for layer in ("embed", "head") for start in starts]
    assert names == {"embed.weight": aliases}
    choice = Choice("sign", "net.head.*=fp16; x=bf16; *=none")
    assert rules.rules_of(rules.for_aliases(choice, names)) == [
        ("net.head.*", "fp16"),
        ("embed.weight", "fp16"),
        ("x", "bf16"),
        ("*", "none"),
    ]
    assert rules.matching(model, choice) == {("net.head.*", "fp16"), ("*", "none")}


def test_rules_that_match_nothing_are_reported(monkeypatch, caplog):
    def said(choice):
        caplog.clear()
        rules.report_unmatched(model, choice, rules.parameter_names(model))
        return [one.removeprefix("tersum: the compressor rule ") for one in caplog.messages]

    model, typo = tied(), Choice("", "haed.weight=none; head.*=none; haed.weight=none")
    advice = "'haed.weight=none' matches no parameter of ModuleDict (did you mean 'head.weight'?)"
    assert said(typo) == said(typo) == [advice]
    monkeypatch.setenv("TERSUM_COMPRESSOR_RULES", "zzz=fp16")
    assert said(Choice.of()) == ["'zzz=fp16' matches no parameter of ModuleDict"]
    assert said(Choice.of()) == []
    for matched, count in (None, 0), ([Rule("haed.weight", "none")], 0), ([], 1):
        rules.parents[model] = Parent("net", matched)
        assert len(said(typo)) == count
