"""The operations of a deployment: when each can run, with which arguments, and what it must do.

To add one, subclass `Operation`, list it in OPERATIONS, and give `tests.combined.system.System` a method of its `name`.
"""

from tests.model.operations.cancel import Cancel
from tests.model.operations.database import Binlog
from tests.model.operations.maintenance import Cut, Erase, ExpireTopic, Maintain, Purge, Retention
from tests.model.operations.messaging import Archive, Consume, Drain, Publish, Put, Redrive
from tests.model.operations.metadata import DeleteGroup, Resize
from tests.model.operations.recovery import Backup, Promote, Replicate, Restore
from tests.model.operations.sync import Sync
from tests.model.operations.targets import ChangeSchema, RefreshAppend, RefreshFeed, RefreshUpsert, TakeOver

OPERATIONS = (
    *(Put, Drain, Archive, Publish, Consume, Redrive, ChangeSchema, RefreshAppend, RefreshUpsert, TakeOver),
    *(Cancel, Resize, DeleteGroup, Binlog, RefreshFeed, Sync),
    *(Erase, Maintain, Cut, ExpireTopic, Retention, Purge, Replicate, Promote, Backup, Restore),
)
