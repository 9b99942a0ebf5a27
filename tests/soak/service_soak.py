"""The soak of the queue service: many real cycles with an inbox, three groups, compactions and kills.

Before each cycle, a producer sends plain and delayed messages. One group fails on every tenth message, and another is
orderly. The kills fall in the first third. In the end, each group must have consumed or dead-lettered every message, the
orderly one must have seen each key in order, and the measurements must have levelled off.
"""

import random
import re
import time
from collections import defaultdict

from deltalake import DeltaTable

from commitlake import Producer
from tests.soak.sync_soak import COMPACTIONS, MIN_ROUNDS, RoundsProcess, growth, log_bytes

GROUPS, KEYS, PLAIN_PER_ROUND = ("plain", "failing", "orderly"), 5, 4
EXPECTED_WARNING = re.compile(
    r"waits for its topic|group failing: message \w+ failed in attempt|Group failing has had \d+ more failure"
)
CONSUMERS = """
[groups.plain]
topic = "orders"
listener = "soak_listeners:listen"

[groups.failing]
topic = "orders"
listener = "soak_listeners:listen"
max_reconsume_times = 1

[groups.orderly]
topic = "orders"
listener = "soak_listeners:listen"
orderly = true
"""
LISTENERS = """
from commitlake import ConsumeStatus

def listen(message, context):
    number = int(message.body)
    if context.group == "failing" and number % 10 == 0 and (number % 20 == 0 or not message.reconsume_times):
        context.delay_level_when_next_consume = 1
        return ConsumeStatus.RECONSUME_LATER
    with open({directory!r} + "/" + context.group, "a") as consumed:
        consumed.write(f"{{number}}\\n")
    return ConsumeStatus.CONSUME_SUCCESS
"""


def soak_service(directory, options):
    """Run the soak. It passed if the report's `violations` is empty."""
    began, chance, sent = time.monotonic(), random.Random(options.seed), 0
    file, inbox = directory / "consumers.toml", directory / "inbox"
    arguments = ("run_cycle", "--every=1", f"--consumers={file}", f"--inbox={inbox}", "--maintain")
    service = RoundsProcess(directory, 1, max(options.rounds // COMPACTIONS, 2), *arguments)
    file.write_text(CONSUMERS)
    (directory / "soak_listeners.py").write_text(LISTENERS.format(directory=str(directory)))
    early = range(1, max(options.rounds // 3, 2))
    kills = {each: chance.randrange(16) for each in chance.sample(early, min(options.kills, len(early)))}
    with service.running():
        service.create_store()
        producer = Producer(inbox)
        for number in range(options.rounds):
            for _ in range(PLAIN_PER_ROUND):
                producer.send("orders", str(sent), sharding_key=str(sent % KEYS))
                sent += 1
            producer.send("orders", str(sent), delay="2s")
            sent += 1
            weighs = (options.rounds - 1 - number) % max(options.rounds // 30, 10) == 0
            service.journal.append("rounds", **service.run_round(kill_at=kills.get(number), weighs=weighs))
        for _ in range(10):  # for the last delays and retries
            time.sleep(1)
            service.run_round()
    consumed = {group: [*map(int, (directory / group).read_text().split())] for group in GROUPS}
    log = DeltaTable(str(service.store / "commitlog")).to_pyarrow_table(columns=["topic", "body"]).to_pylist()
    stored = defaultdict(list)
    for row in log:
        stored[row["topic"]].append(int(row["body"]))
    leftovers = [*inbox.glob("*.jsonl"), *(service.store / "_queue_locks").glob("*/*")]
    by_third, growing = growth(service.journal.read("rounds"), is_judged=options.rounds >= MIN_ROUNDS)
    return {
        "seed": options.seed,
        "rounds": options.rounds,
        "kills": service.kills,
        "repeated_calls": {group: len(numbers) - len({*numbers}) for group, numbers in consumed.items()},
        "median_by_third": by_third,
        "commits_per_round": round(len([*service.store.glob("*/_delta_log/*.json")]) / options.rounds, 1),
        "log_kb_per_round": round(log_bytes(service.store) / options.rounds / 1_000),
        "minutes": round((time.monotonic() - began) / 60, 1),
        "violations": [
            *message_violations(sent, stored, consumed),
            *(f"{each} was left behind" for each in leftovers),
            *(each for each in service.warnings() if not EXPECTED_WARNING.search(each)),
            *growing,
        ],
    }


def message_violations(sent, stored, consumed):
    """Check the numbers that each topic has stored, and that each group has consumed, in order."""
    if sorted(stored["orders"]) != list(range(sent)):
        yield "the topic does not have each message exactly once"
    for group, numbers in consumed.items():
        if missing := {*range(sent)} - {*numbers, *stored[f"%DLQ%{group}"]}:
            yield f"group {group} has lost {sorted(missing)[:10]}"
    first_calls = [
        each for each in dict.fromkeys(consumed["orderly"]) if each % (PLAIN_PER_ROUND + 1) < PLAIN_PER_ROUND
    ]
    for key in range(KEYS):
        if (of_key := [each for each in first_calls if each % KEYS == key]) != sorted(of_key):
            yield f"key {key} was consumed out of order"
