"""The `settings` command."""

from enum import StrEnum
from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.listings import list_settings
from commitlake.jobs.launch.options import assigned
from commitlake.jobs.launch.output import Output
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.storage.provisioning.change_settings import (
    SettingsResult,
    change_settings,
    show_settings,
)
from commitlake.pipelines.storage.rocketmq.settings import Settings


class SettingsAction(StrEnum):
    show = "show"
    set = "set"
    unset = "unset"


@job
def settings(
    run: Run,
    action: Annotated[
        SettingsAction,
        typer.Argument(help="Show settings, set them, or reset them to their defaults.", show_choices=True),
    ],
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="NAME=VALUE|NAME", help="The settings to act on. `show` defaults to all."),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Report the changes without applying them.")
    ] = False,
    output: Annotated[Output, typer.Option(help="Output format of `show`.")] = Output.table,
) -> SettingsResult:
    """Show or change the settings of a store."""
    names = names or []
    if action == SettingsAction.set:
        return change_settings(run, assigned(names, "A setting"), dry_run=dry_run)
    if action == SettingsAction.unset:
        return change_settings(run, dict.fromkeys(names), dry_run=dry_run)
    result = show_settings(run)
    list_settings(Settings.of(result.explicit), names, output, run.quiet)
    return result


if __name__ == "__main__":
    main(settings)
