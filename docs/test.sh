#!/usr/bin/env bash
# Builds the site, checks its links, and runs the commands of the tutorials and guides.
#
#     docs/test.sh                     everything
#     docs/test.sh site                only the site
#     docs/test.sh guides/relays.md    only this page
#
# docs/development/testing.md says what it needs, and how pages mark their blocks.

# The pages call many of these functions.
# shellcheck disable=SC2317,SC2329

# shellcheck disable=SC2034
time_limit=1800
# shellcheck source=xtask/release/lib/test.sh
source "$(dirname "$0")/../xtask/release/lib/test.sh"
# shellcheck source=docs/site/stage.sh
source "$repo/docs/site/stage.sh"

check_site() {
    require mdbook lychee python3
    local page
    while read -r page; do
        grep -qF "($page)" "$repo/docs/SUMMARY.md" || fail "SUMMARY.md doesn't list $page"
    done < <(find "$repo/docs" -name '*.md' ! -name SUMMARY.md -printf '%P\n')

    mdbook build "$repo/docs" --dest-dir "$tmp/site" 2>&1 | tee mdbook.log
    ! grep -qE 'WARN|ERROR' mdbook.log || fail "mdBook has warnings"
    lychee --offline --include-fragments --no-progress --root-dir "$tmp/site" --index-files index.html "$tmp/site"
}

# script PAGE...: prints the script that tests the pages.
script() {
    (cd "$repo/docs" && awk -f site/commands.awk "$@")
}

# page PAGE: runs its commands.
page() {
    local file=$tmp/${1//\//-}.sh
    script "$1" >"$file"
    # shellcheck source=/dev/null
    source "$file"
}

# block PLACE MARK: begins a block of commands.
block() {
    [[ $2 != 'run by: '* || -e $repo/${2#run by: } ]] || fail "$1: ${2#run by: } doesn't exist"
}

# run COMMAND...: runs a command as the reader. Commands share their variables and functions, as in one shell.
run() {
    local machine script="[ ! -e ~/.state ] || source ~/.state
set -e -o pipefail
$*
status=\$?
{ declare -p \$(compgen -v | grep -E '^([a-z]+|ETCDCTL_.*)\$'); declare -f; } >~/.state
exit \$status"
    for machine in "${current[@]}"; do
        if [[ $machine == here ]]; then
            HOME=$PWD unshare --mount bash -c "$script" </dev/null || return
        else
            on "$machine" setpriv --reuid reader --regid reader --init-groups \
                env --chdir /home/reader HOME=/home/reader bash -c "$script" </dev/null || return
        fi
    done
}

# shows FILE TEXT: whether the file has the lines of the text in order. Numbers and spacing may differ; `...` is anything.
shows() {
    awk '{ gsub(/[0-9][0-9a-f]*/, "0"); gsub(/[a-f]+0|0 ([kM]|[KM]i)?B/, "0"); $1 = $1 }
        NR == FNR { if ($0 != "" && $0 != "...") wanted[count++] = $0; next }
        found < count && $0 == wanted[found + 0] { found++ }
        END { exit found < count }' <(echo "$2") "$1" || { printf 'expected:\n%s\nfound:\n' "$2" && cat "$1" && false; }
}

# start COMMAND: leaves a command running, as if in another terminal. Its output is in $output.
start() {
    output=$(mktemp "$tmp/running.XXXX.log")
    set -m
    run "$*" >"$output" 2>&1 &
    set +m
    running[$!]=$*
    disown
}

# stop PID: ends a command that was left running.
stop() {
    kill -KILL -- "-$1" || fail "this has ended by itself: ${running[$1]}"
    poll 30 has_ended "$1"
    unset "running[$1]"
}

stop_all() {
    local pid
    for pid in "${!running[@]}"; do
        stop "$pid"
    done
}

has_ended() {
    ! pgrep --pgroup "$1" --runstates D,R,S
}

# These two apply to the next command.
expect_failure() { expected=failure; }
keeps_running() { expected=running; }

# example PLACE COMMAND OUTPUT
example() {
    local command=${2/#stentor .../stentor} status=0
    step "$1: ${2%%$'\n'*}"
    if [[ $command =~ ^stentor\  && ! $command =~ salvage|^stentor\ (journal|migrate)|--check-config|--version|--help ]]; then
        start "$command"
        # A member of a cluster is ready only once the others have started.
        [[ $command =~ --initial-cluster\ [^\ ]*, ]] || poll 300 grep 'ready to serve client requests' "$output"
    elif [[ $expected == running || $expected == success && $command =~ ^(stentorctl|etcdctl).*\ (watch|make-mirror)\  ]]; then
        start "$command"
        poll 60 shows "$output" "$3"
    else
        run "$command" >"$tmp/command.log" 2>&1 || status=$?
        if [[ $expected == failure ]]; then
            ((status != 0)) || fail "$1: the command should have failed"
        else
            ((status == 0)) || fail "$1: the command has ended with status $status"
        fi
        shows "$tmp/command.log" "$3" || fail "$1: the output differs"
        [[ -z ${STENTOR_TEST_KEEP:-} ]] || cat "$tmp/command.log"
    fi
    expected=success
}

declare -A running=()
expected=success

if (($# == 0)); then
    export STENTOR_TEST_SERVER=$tmp/bin/stentor STENTOR_TEST_CTL=$tmp/bin/stentorctl
    pages=$(cd "$repo/docs" && echo tutorials/*.md guides/*.md)
    # Each part gets namespaces of its own. Recovery begins with all of Production.
    for part in site ${pages/guides\/production.md/}; do
        "$repo/docs/test.sh" "$part"
    done
    # shellcheck disable=SC2086
    script $pages | sed -n 's/^block /echo /p' | bash >blocks
    grep ' not run: ' blocks || true
    echo "Blocks of commands: $(grep -c ' run$' blocks) run, $(grep -c ' run by: ' blocks) run by other tests," \
        "$(grep -c ' not run: ' blocks) not run"
elif [[ $1 == site ]]; then
    check_site
else
    require curl jq pgrep
    if grep -q '^<!-- test: machines' "$repo/docs/$1"; then
        # shellcheck source=docs/site/machines.sh
        source "$repo/docs/site/machines.sh"
    else
        set_stage
    fi
    page "$1"
    stop_all
fi
