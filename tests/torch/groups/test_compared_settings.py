"""Ranks compare their settings, read each other's marks, and vote."""

import os

import pytest
import torch.distributed as dist
from rank_processes import run_ranks
from tersum import _torch_private
from tersum._library import Mismatch, Timeout
from tersum.torch import _agreement, _marks, _rendezvous, _votes
from tersum.torch._agreement import Setting, called_by, require_same, written_out
from tersum.torch._errors import translated


def message_of(kind, function, *arguments):
    with pytest.raises(kind) as caught:
        function(*arguments)
    return str(caught.value)


def raising(error):
    @translated()
    def action():
        if error is not None:
            error.code = type(error).__name__
            raise error
        return "done"

    return action


def row_and_column():
    """The groups of this rank in a mesh of two by two."""
    cuts = [[0, 1], [2, 3]], [[0, 2], [1, 3]]
    return [dist.new_subgroups_by_enumeration(cut)[0] for cut in cuts]


def test_a_difference_names_the_first_rank_that_has_the_setting():
    a, b = Setting("a", "", "1", "one"), Setting("b", "TERSUM_B", "", "off")
    assert _agreement.difference([(2, [a]), (5, [a._replace(value="01"), b]), (7, [b])]) == ""
    other = b._replace(value="yes", meaning="on")
    assert _agreement.difference([(2, [a]), (5, [a, b]), (6, [b]), (7, [other, a])]) == (
        'rank 5 has b="none", and rank 7 "yes": give all ranks the same b=, or set TERSUM_B on all '
        "hosts"
    )


def test_equivalent_specs_are_written_out_alike_and_invalid_ones_stay():
    assert written_out("qint:block=64,bits=4") == written_out(" qint:bits=4,block=64 ")
    assert written_out("qint:bits=4") != written_out("qint:bits=8")
    assert written_out(" ") == written_out("none")
    assert written_out("no such method") == "no such method"


def test_only_a_mismatch_is_explained_by_a_difference_in_spelling():
    for kind, doubt, words in (Mismatch, "a", "a. b"), (Mismatch, "", "b"), (Timeout, "a", "b"):
        _agreement.explain(error := kind("b"), doubt)
        assert str(error) == words


def compare(me):
    mesh, is_last = row_and_column(), me.rank == 3

    def level(value, meaning):
        return [Setting("level", "", value, meaning)]

    def differs(rank):
        return f'rank {rank} has level="a", and rank 3 "b": give all ranks the same level='

    assert require_same([None], level("a", "1")) == ""
    spelt = level("ab"[is_last], "1")
    assert require_same([None], spelt) == differs(0)
    assert require_same(mesh, spelt) == ["", differs(1), differs(2), differs(2)][me.rank]
    assert message_of(ValueError, require_same, mesh, level("ab"[is_last], str(is_last))) == (
        differs(2)
    )
    assert 'rank 3 "local:steps=3"' in _agreement.require_same_method(
        None, f"local:steps={2 + is_last}"
    )

    invalid = raising(ValueError("bad") if is_last else None)
    assert message_of(ValueError, require_same, mesh, [], invalid) == (
        "bad" if is_last else "rank 3: bad"
    )
    with called_by(problem="worse" * is_last), called_by(is_launcher=True):
        assert _agreement.is_called_by_launcher()
        assert message_of(ValueError, require_same, mesh, [], invalid) == "rank 3: worse"
    with called_by(problem="alike"):
        assert message_of(ValueError, require_same, [None], []) == "rank 0: alike"
    assert not _agreement.is_called_by_launcher()

    def variables(value, meaning, problem=""):
        own = [Setting("x", "X", "1", "1"), Setting("y", "Y", value, meaning)]
        _agreement.require_same_variables(_votes.Voters(mesh).gather, own, problem)

    variables(str(me.rank), "same")
    assert message_of(ValueError, variables, str(me.rank), str(is_last)) == (
        'rank 0 has Y="0", and rank 3 "3": set it alike on all hosts'
    )
    assert message_of(ValueError, variables, "", "", "bad" * (me.rank == 2)) == "rank 2: bad"


@pytest.mark.long
def test_meanings_must_agree_in_a_whole_mesh_and_spellings_only_raise_a_doubt():
    run_ranks(compare, ranks=4, backend="gloo")


def test_marks_are_read_as_far_as_they_are_there():
    store = dist.HashStore()
    assert _marks.read(store, range(3)) == {}
    for rank in 10, 2, 1:
        _marks.leave(store, rank, {"sync": str(rank)})
    assert _marks.read(store, [10, 0, 2]) == {2: {"sync": "2"}, 10: {"sync": "10"}}


def test_the_error_names_sixteen_ranks_and_the_remedy_of_this_start(monkeypatch):
    sixteen = "ranks " + ", ".join(map(str, range(16)))
    lists = [3], [3, 4], list(range(16)), list(range(17))
    words = ["rank 3", "ranks 3, 4", sixteen, f"{sixteen} and 1 more"]
    assert list(map(_marks.in_words, lists)) == words
    for value, remedy in (" ", "-m tersum.torch"), ("none", "set TERSUM_AUTO"):
        monkeypatch.setenv("TERSUM_AUTO", value)
        assert remedy in str(_marks.NoLauncherError.of([1]))


def read_marks(me):
    """Ranks 0 and 1 have the launcher, rank 2 calls Tersum by itself, and rank 3 is unfit."""
    world, (row, column) = dist.group.WORLD, row_and_column()
    store = _torch_private.store_of(world)
    if me.rank < 2:
        own = {"sync": f"local:steps={2 + me.rank}", "compressor": "fp16" * me.rank, "auto": ""}
        _marks.leave(store, me.rank, own)
        _marks.note_launched(world)
    dist.barrier()
    if me.rank < 2:
        os.environ["TERSUM_JOIN_TIMEOUT_MS"] = "1"
        _marks.require_launcher(row)
        error = message_of(_marks.NoLauncherError, _marks.require_launcher, world)
        assert error.startswith("ranks 2, 3 started without Tersum's patches")
    dist.barrier()
    if me.rank == 3:
        _marks.leave(store, 3, {"unfit": "too old"})
    else:
        _marks.leave_own()
    dist.barrier()
    found = [_marks.without_launcher(groups) for groups in ([None], [row], [row, column])]
    if me.rank < 2:
        _agreement.require_same_start(world, "sync", "auto")
        error = message_of(ValueError, _agreement.require_same_start, world, "sync", "compressor")
        assert 'compressor="none", and rank 1 "fp16"' in error and "TERSUM_COMPRESSOR" in error
        assert _votes.Voters([world, row]).gather(me.rank) == [0, 1]
    found.append(_marks.unfit_ranks())
    dist.barrier()
    return found


@pytest.mark.long
def test_launched_ranks_tell_from_the_marks_how_the_others_were_started():
    unfit, nothing = {3: "too old"}, [[], [], [], {}]
    expected = [[[2], [], [2], unfit], [[2], [], [], unfit], nothing, nothing]
    assert run_ranks(read_marks, ranks=4, backend="gloo") == expected


def vote(me):
    mesh = row_and_column()
    voters = _votes.Voters([*mesh, mesh[0]])
    assert voters.gather("x" * me.rank) == ["", "x", "xx", "xxx"]
    assert voters.attempt(raising(None)) == voters.connect(raising(None)) == "done"
    assert message_of(_votes.Objection, voters.attempt, raising(ValueError("no"))) == "no"
    cannot = "Tersum cannot connect its ranks: "
    firewall = ". Behind a firewall, set TERSUM_PORT_RANGE to ports that are open"
    no_files = "Too many open files. Raise the limit of open files (ulimit -n)"
    for error, kind, words in (
        (KeyError("k"), _votes.Objection, "Tersum has met KeyError('k'). Please report that"),
        (Timeout("late."), _votes.Objection, f"{cannot}late{firewall}"),
        (Timeout("see TERSUM_PORT_RANGE"), _votes.Objection, f"{cannot}see TERSUM_PORT_RANGE"),
        (Mismatch("no UCX"), _votes.Objection, f"{cannot}no UCX"),
        (Timeout("Too many open files"), _votes.Objection, f"{cannot}{no_files}"),
        (Mismatch("other secret"), ValueError, "other secret"),
    ):
        action = raising(error if me.rank == 2 else None)
        assert message_of(kind, voters.connect, action) == f"on rank 2, {words}"
    action = raising(Timeout("Too many open files" if me.rank == 2 else "late"))
    assert message_of(_votes.Objection, voters.connect, action) == f"on rank 2, {cannot}{no_files}"
    assert _rendezvous.watchers == [] and not _votes.has_withdrawn()

    if me.rank == 3:
        _votes.withdraw("the first reason")
        _votes.withdraw("the second reason")
    dist.barrier()
    for _ in range(2):
        assert message_of(_votes.Withdrawal, voters.gather, 0) == "the first reason"
    assert _votes.has_withdrawn()
    dist.barrier()


@pytest.mark.long
def test_all_ranks_of_a_mesh_hear_of_one_failure_and_of_a_withdrawal():
    run_ranks(vote, ranks=4, backend="gloo")
