#!/bin/sh
# Replaces `ssh` and `host.sh` in the tests of `hosts.rs`. It runs in the test's directory.
#
# The steps below are those of an honest host whose agent listens on $socket. The file HOST.sh sets
# that variable, and may replace any step. HOST.log gets every command that the host receives.
# shellcheck disable=SC1090,SC2154,SC2317,SC2329
while [ "$#" -gt 0 ] && [ "$1" != -- ]; do shift; done

# Only the command that starts the script needs a response. The others log in or out.
case ${3:-} in
    *'head -c '*) ;;
    *) exit 0 ;;
esac
host=$2
script_size=${3#*head -c }
head -c "${script_size%%)*}" >/dev/null

step() {
    output=$("$@" 2>&1 </dev/null)
    printf '%s\npeer-step-result %s\n' "$output" "$?"
}
receive() {
    head -c "$2" >/dev/null
    step true
}

agent() { "$PEER_BINARY" -H "unix://$PWD/$socket" "$@"; }
membership() { agent status --format json; }
probe() { agent status --format json; }
prove_identity() { agent prove-identity "$1"; }
describe() { echo "x86_64 binary"; }
stage() { echo "peer 9"; }
start_node() { echo "$1" >token.new && mv token.new token; }
check_new_node() { :; }
diagnose() { echo '{}'; }
commit_node() { :; }
compare() { :; }
try_new_binary() { :; }
commit_upgrade() { :; }
. "./$host.sh"

step true
while read -r request; do
    printf '%s\n' "$request" >>"$host.log"
    eval "$request"
done
step true
