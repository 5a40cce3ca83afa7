# shellcheck shell=sh
# Runs the script $1 in a task's container, and then prints $2 and its exit status in three digits.
# Standard input then has the line "done". If it ends without that line, the script is stopped.
# If $3 is "input", standard input belongs to the script instead, which must read all of it.

# Each shell waits for its children. PostgreSQL as PID 1 takes a killed orphan for a crash.
script="trap 'exit 143' TERM; $1"

# Without pipefail, `pg_dump | gzip` would succeed after a failed dump.
run() {
    for shell in sh bash; do
        if "$shell" -o pipefail -c : 2>/dev/null; then
            "$shell" -e -o pipefail -c "$script"
            return
        fi
    done

    case $script in
    *[!\|]\|[!\|]*)
        echo "no shell in the image can detect a failure in a pipeline: remove the |" >&2
        return 2
        ;;
    esac
    sh -e -c "$script"
}

if [ "$3" = "input" ]; then
    run >/dev/null
    status=$?
    if [ "$status" = 0 ] && { IFS= read -r rest || [ -n "$rest" ]; }; then
        echo "it did not read the whole dump from its standard input" >&2
        status=1
    fi

    printf '%s%03d' "$2" "$status"
    cat >/dev/null
    exit
fi

{
    trap : TERM
    run
    printf '%s%03d' "$2" "$?"
} </dev/null &

trap : TERM
read -r answer
if [ "$answer" = "done" ]; then
    wait
    exit
fi

kill -TERM "-$$"
for _ in 1 2 3 4 5; do
    sleep 2
    kill -0 "$!" 2>/dev/null || exit
done
kill -KILL "-$$"
