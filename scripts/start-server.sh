#!/usr/bin/env bash
# Builds MinFS for a first try (scripts/build.sh), and runs `minfs server` with the given arguments until you press Ctrl-C.
#
#   scripts/start-server.sh --data ./data
#
# In a terminal, the server prints its key and a link that signs in to the console. A file or a pipe gets neither.
# The options are those of `minfs server`. docs/reference/commands.md lists them.
set -euo pipefail
case "${1:-}" in
-h | --help) exec sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" ;;
esac
programs="$("$(dirname "${BASH_SOURCE[0]}")/build.sh")"
printf '\nTo use the command minfs in another terminal, type there: export PATH=%q:"%s"\n\n' "$programs" "\$PATH" >&2
exec "$programs/minfs" server "$@"
