#!/usr/bin/env bash
# Builds MinFS for a first try (scripts/build.sh), and runs `minfs server` with the given arguments until you press Ctrl-C.
#
#   scripts/start-server.sh --data ./data
set -euo pipefail
programs="$("$(dirname "${BASH_SOURCE[0]}")/build.sh")"
printf '\nTo use the command minfs in another terminal, type there: export PATH=%q:"%s"\n\n' "$programs" "\$PATH" >&2
exec "$programs/minfs" server "$@"
