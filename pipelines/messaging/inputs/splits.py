"""Size the file splits and tasks in which a put reads its input. Every task writes its own log file.

An append ends at the end of a split, so an interrupted put can resume only with splits that end there too. Nothing records
their size. Instead, a cluster chooses among the few sizes of `split_limits`, and a resumed put tries each of them.
"""

from collections.abc import Sequence

_MIB = 1024**2
MIN_SPLIT_BYTES, MAX_SPLIT_BYTES = 8 * _MIB, 128 * _MIB
# Small files are spread over a cluster's cores only as long as each task reads this much.
MIN_TASK_BYTES = 2 * _MIB
# Up to this many cores, spreading work would cost more than it saves.
FEW_CORES = 2

_SPLITS = 8
_SMALL_FILE_TASKS, _MAX_FILES_PER_TASK = 16, 1_000


def split_limits(stored_bytes: int, cores: int) -> list[int]:
    """Return the limits on the split size that any cluster may choose for an input, beginning with this cluster's.

    That is the largest one that gives every core a split. Stores hold appends that were cut with each of these limits, so
    none may be removed.
    """
    largest = max_split_bytes([stored_bytes])
    halves = [
        MAX_SPLIT_BYTES >> shift for shift in range(1, (MAX_SPLIT_BYTES // MIN_SPLIT_BYTES).bit_length())
    ]
    limits = [MAX_SPLIT_BYTES, *(limit for limit in halves if limit < largest)]
    wanted = -(-min(stored_bytes, _SPLITS * MAX_SPLIT_BYTES) // max(cores, _SPLITS))
    own = next(limit for limit in limits if min(limit, largest) <= max(wanted, MIN_SPLIT_BYTES))
    return [own, *(limit for limit in limits if limit != own)]


def max_split_bytes(
    file_sizes: Sequence[int], whole_files: bool = False, limit_bytes: int = MAX_SPLIT_BYTES
) -> int:
    """Return the size at which Spark splits a file and up to which it packs files into a task.

    Delta data files are listed with size 0, so reading them whole requires a size that no file reaches.
    """
    split_bytes = min(max(-(-sum(file_sizes) // _SPLITS), MIN_SPLIT_BYTES), limit_bytes)
    return max(split_bytes, max(file_sizes) or 2**40) if whole_files else split_bytes


def busy_cores(stored_bytes: int, cores: int) -> int:
    """Return over how many cores to spread an input, so that no task writes a tiny file."""
    return 1 if cores <= FEW_CORES else max(1, min(cores, stored_bytes // MIN_TASK_BYTES))


def open_cost_bytes(file_count: int, split_bytes: int, min_tasks: int = 1) -> int:
    """Return the size that Spark should add to each file when it packs files into tasks. Splits do not depend on it.

    Spark's default of 4 MiB would turn 10,000 small inputs into 5,000 log files, which slow every later job until
    compaction.
    """
    files_per_task = min(-(-file_count // _SMALL_FILE_TASKS), _MAX_FILES_PER_TASK)
    cost = min(4 * _MIB, split_bytes // files_per_task)
    return cost if min_tasks == 1 else max(cost, -(-split_bytes // -(-file_count // min_tasks)))
