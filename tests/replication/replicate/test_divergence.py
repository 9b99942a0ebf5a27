"""Where a slave's log is truncated, or why it cannot follow. A log is a string with a letter per record of 10 bytes."""

from dataclasses import dataclass

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.replication.replicate.divergence import LogComparison, LogOutline
from commitlake.pipelines.storage.store.epochs import FIRST_EPOCH, Epoch

pytestmark = pytest.mark.quick

SIZE = 10


@dataclass(frozen=True)
class Log:
    """`-` is a record that has expired, and `promoted` has the number and start of each epoch after the first."""

    letters: str
    promoted: tuple[tuple[int, int], ...] = ()
    truncated: tuple[int, ...] = ()

    @property
    def records(self):
        return {SIZE * index: letter for index, letter in enumerate(self.letters) if letter != "-"}

    def outline(self, uri):
        epochs = [FIRST_EPOCH, *(Epoch(*each) for each in self.promoted)]
        return LogOutline(uri, SIZE * self.letters.count("-"), SIZE * len(self.letters), epochs)


@dataclass(frozen=True)
class Evidence:
    slave: Log
    master: Log
    is_known: bool

    def record_across(self, offset):
        return next((start for start in self.slave.records if start < offset < start + SIZE), None)

    def mismatch_before(self, offset):
        start = max((each for each in self.slave.records if each < offset), default=None)
        if start is None or start < self.master.outline("").start:
            return None
        return None if self.master.records.get(start) == self.slave.records[start] else start

    def differ_from(self, offset):
        own, masters = (
            min((each for each in log.records.items() if each[0] >= offset), default=None)
            for log in (self.slave, self.master)
        )
        return own != masters

    def master_truncations(self):
        return self.master.truncated

    def knows_master(self):
        return self.is_known


def diverging_offset(slave, master, is_known=True):
    evidence = Evidence(slave, master, is_known)
    return LogComparison(slave.outline("slave"), master.outline("master"), evidence).diverging_offset()


FOLLOWS = {
    "up to date": (Log("ab"), Log("ab"), 20),
    "behind": (Log("a"), Log("abc"), 10),
    "behind a promotion": (Log("a"), Log("abX", ((2, 20),)), 10),
    "old master": (Log("abcd"), Log("abX", ((2, 20),)), 20),
    "old master of an empty slave": (Log("a"), Log("X", ((2, 0),)), 0),
    "two failovers ago": (Log("aXY", ((2, 10),)), Log("aXP", ((2, 10), (3, 20))), 20),
    "split brain resolved, at one byte": (Log("aP", ((2, 10),)), Log("aX", ((2, 10), (3, 20))), 10),
    "split brain resolved, at two bytes": (Log("aP", ((2, 10),)), Log("abX", ((2, 20), (3, 30))), 10),
    "master truncated a copied record": (Log("ab"), Log("a", truncated=(10,)), 10),
    "master replaced a copied record": (Log("ab"), Log("aXY", truncated=(10,)), 10),
    "earliest of two missed truncations": (Log("abc"), Log("aXY", truncated=(20, 10)), 10),
    "truncation before the copy": (Log("aX"), Log("aXY", truncated=(10,)), 20),
    "truncation at the slave's end": (Log("a"), Log("aX", truncated=(10,)), 10),
    "truncation that the master has expired": (Log("aXYZ"), Log("--YZ", truncated=(10,)), 40),
    "truncation before the slave's start": (Log("--YZ"), Log("aXYZ", truncated=(10,)), 40),
}
REJECTED = {
    "another store": (Log("ab"), Log("XYZ"), "LOG_DIVERGED"),
    "another store with a later epoch": (Log("ab"), Log("XYZ", ((2, 20),)), "LOG_DIVERGED"),
    "epoch starts inside a record": (Log("ab"), Log("aX", ((2, 15),)), "LOG_DIVERGED"),
    "wrong direction": (Log("aX", ((2, 10),)), Log("ab"), "STALE_MASTER"),
    "restored master": (Log("abc"), Log("ab"), "SLAVE_AHEAD"),
    "restored master with an old truncation": (Log("abc"), Log("ab", truncated=(10,)), "SLAVE_AHEAD"),
    "both promoted at one byte": (Log("aP", ((2, 10),)), Log("aX", ((2, 10),)), "SPLIT_BRAIN"),
    "both promoted, slave longer": (Log("aPQ", ((2, 10),)), Log("aX", ((2, 10),)), "SPLIT_BRAIN"),
    "both promoted at two bytes": (Log("aP", ((2, 10),)), Log("abX", ((2, 20),)), "SPLIT_BRAIN"),
    "slave starts after the shared records": (Log("---d"), Log("aXYZ", ((2, 10),)), "REPLICA_OUT_OF_RANGE"),
}


@pytest.mark.parametrize(("slave", "master", "offset"), FOLLOWS.values(), ids=FOLLOWS)
def test_slave_keeps_the_shared_records(slave, master, offset):
    assert diverging_offset(slave, master) == offset


@pytest.mark.parametrize(("slave", "master", "code"), REJECTED.values(), ids=REJECTED)
def test_unexplained_difference_is_rejected(slave, master, code):
    with pytest.raises(BadInput) as raised:
        diverging_offset(slave, master)
    assert raised.value.code == code


@pytest.mark.parametrize("master", [Log("X", ((2, 0),)), Log("--X", ((2, 20),))], ids=["empty", "expired"])
def test_master_without_a_shared_record_must_be_known(master):
    slave = Log("abc")
    assert diverging_offset(slave, master, is_known=True) == master.promoted[0][1]
    with pytest.raises(BadInput) as raised:
        diverging_offset(slave, master, is_known=False)
    assert raised.value.code == "LOG_DIVERGED"


def test_split_brain_names_the_epoch_that_resolves_it():
    with pytest.raises(BadInput, match="`commitlake promote --store master --epoch 3`"):
        diverging_offset(*REJECTED["both promoted at two bytes"][:2])
