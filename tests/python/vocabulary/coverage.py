"""How much of the vocabulary the reader must meet after feature_load.py and feature_tour.py. One that reads nothing would pass too."""

from vocabulary.reader import Reader

#: By group, the words that may be absent. Only earlier formats, repairs and restores write them, or they depend on timing.
_LOG = {
    "block-header": [], "sorted-header": [], "index-version": [],
    "checkpoint-header": ["VCKP [1-7]"],
    "record": ["10", "16", "18", "22"],
    "transaction-change": ["3", "7", "13", "14", "15", "16"],
    "topic-property": ["", r"ack/\d+/\d+:\d+", r"bookmark/\d+", "given-up", "repaired", "replicated/snapshot/.+", r"view/\d+",
                       r"auto|readers|ordered-ids|(chunk|ended|inherited|last-delayed|overtaken|refilled|seen)/\d+|replicated/(deleted|interrupted)/.+"],
}
OF_A_BROKER = _LOG | {
    "format-line": [], "redb-table": [], "manifest-header": [], "segment-header": [], "backup-object": [], "backup-file": [],
    "backup-format": [],
    "file": [r"lane-\d+/\d{8}-\d{4}\.sorted"],
    "metadata-key": ["intent/.+", r"member/\d+-\d+-\d+"],
}
OF_A_CLUSTER = _LOG | {
    "cluster-format": [], "journal-object-kind": [], "Intent": [], "LayoutChange": [], "Manifest": [], "ClusterPoint": [],
    "cluster-object": [r"generations/\d{8}", r"holds/\d{8}-\d{10}-\d+-\d+", r"inventories/\d{8}-\d{12}-\d+", r"tests/[0-9a-f]{16}(-\d)?"],
    "etcd-key": [r"assisted/\d+", r"ended/\d+", r"(loads|stuck)/\d+", "repair"],
    "metadata-key": [r"ledgers/(\d+|floor)"],
}


def assert_met(reader: Reader, optional: dict[str, list[str]]) -> None:
    unmet = [f"{group} {word}" for group, words in optional.items() for word in reader.words.unmet(group) - set(words)]
    assert not unmet, f"the load has not written these, or the reader has not found them: {sorted(unmet)}"
