"""Converts what earlier releases have stored to today's layout, as it is read. No I/O.

No other code knows of an old layout. A conversion works on plain data, before validation, and changes
it in place; the file stays as it is. It goes by the keys that it finds, because some versions have had
several layouts, and some documents have no version. So it leaves a current document unchanged.

- `settings` converts recipes and the settings of scripts. Start reading there.
- `runs` converts manifests, cluster maps, results and the records of runs.
- `scripts` converts a script's saved state.

``tests/releases/`` has files of each layout.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.migrations.runs import (
        OLD_FOLDER_LABEL,
        migrate_manifest,
        migrate_origin,
        migrate_result,
        migrate_saved_map,
        migrate_search_record,
        migrate_ssh_record,
        migrate_znode,
    )
    from paramserver.migrations.scripts import migrate_script_state
    from paramserver.migrations.settings import migrate_settings
else:
    __getattr__ = lazy_exports(__name__)
