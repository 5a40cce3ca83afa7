# shellcheck shell=sh
# The remote half of `peer node add`, `peer cluster upgrade` and `peer cluster reboot`. It runs as
# root.
#
# The CLI sends one command per line on standard input, and waits for its result. When the input
# ends for any reason, the script undoes the changes that were not committed. The host therefore
# needs neither the CLI nor the connection to return to its previous state.
#
# Secrets arrive on standard input. Pass them only to built-in commands, which have no process.
set -u
trap '' HUP PIPE
umask 022
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C

# Holds the uploaded files, and the markers that record what `undo` must do.
work=/var/lib/peer-install
# Exists if an upgrade has replaced the binary, but was neither committed nor undone.
unfinished=/var/lib/peer-install.unfinished
data=/var/lib/peer
reboot_secret=/var/lib/peer-install.reboot
drop_in=/run/systemd/system/peer.service.d/node-add.conf
# SELinux may not let systemd read a file in $work.
start_options=${drop_in%.conf}.env
unlock_key=

fail() {
    echo "$*" >&2
    exit 1
}

# Runs a function until its first error. Prints its output, and then its exit status.
step() {
    output=$(
        set -e
        "$@" 2>&1 </dev/null
    )
    printf '%s\npeer-step-result %s\n' "$output" "$?"
}

# Saves the next $2 bytes of the input as $1. A failure ends the script, because the remaining
# bytes must not be run as commands.
receive() {
    head -c "$2" >"$work/$1" || fail "cannot write to $work: check the free disk space"
    step true
}

unit() { systemctl show --value --property "$1" peer.service; }

# Prints the path of the unit's binary, or nothing if there is no unit.
unit_binary() { unit ExecStart | sed -n 's/^{ path=\([^ ]*\) .*/\1/p'; }

agent() {
    binary=$(unit_binary)
    timeout 45 "${binary:-peer}" -H unix:///run/peer/peer.sock "$@"
}

# Prints the architecture, and how peer is installed.
describe() {
    binary=$(unit_binary)
    if [ ! -x "$binary" ]; then
        installation=none
    elif dpkg-query --search "$binary" >/dev/null 2>&1; then
        installation=package
    else
        installation=binary
    fi
    echo "$(uname -m) $installation"
}

# Prints the agent's status, or nothing if the host is not a node.
membership() {
    [ -e "$data/identity.json" ] || return 0
    agent status --format json 2>/dev/null ||
        fail "$data belongs to a node whose agent is stopped or locked, or uses another socket:" \
            "start that agent, or install peer with install.sh and then start it"
}

# Prints the agent's signature of the challenge $1.
prove_identity() {
    agent prove-identity "$1" || fail "the host did not prove that it has its node's key"
}

# Verifies the upload $1 against the checksum $2, extracts its binary, and checks that it runs.
stage() {
    cd "$work"
    printf '%s  %s\n' "$2" "$1" >SHA256SUMS
    sha256sum --check --status SHA256SUMS || fail "$1 was damaged during the upload"
    mkdir files
    case $1 in
        *.deb) dpkg-deb --extract "./$1" files ;;
        *.tar.gz) tar -xzf "./$1" -C files --no-same-owner ;;
        *) install -m 755 "./$1" files/peer ;;
    esac
    extracted=$(find files -type f -name peer -perm -u+x | head -n 1)
    [ -n "$extracted" ] || fail "$1 does not contain the peer binary"
    mv "$extracted" new-binary
    timeout 20 ./new-binary --version || fail "the binary from $1 does not run on this host"
}

run_installer() {
    read -r checksum file <"$work/SHA256SUMS"
    case $file in
        *.deb | *.tar.gz) set -- "$work/$file" ;;
        *) set -- --binary "$work/$file" --sha256 "$checksum" ;;
    esac
    PEER_NO_RESTART=1 sh "$work/install.sh" "$@"
}

restart_agent() {
    date +%s >"$work/start-time"
    # `probe` reports a failure, together with the log.
    systemctl restart peer.service 2>/dev/null || true
    unit MainPID >"$work/pid"
}

# Prints the status of the agent that `restart_agent` started. Returns 3 if that agent has exited.
probe() {
    pid=$(unit MainPID)
    if [ "$pid" = 0 ] || [ "$pid" != "$(cat "$work/pid")" ]; then
        journalctl --sync
        journalctl --quiet --identifier peer --since "@$(cat "$work/start-time")" --lines 5 --output cat
        return 3
    fi
    if [ -n "$unlock_key" ] && ! agent status >/dev/null 2>&1; then
        printf '%s\n' "$unlock_key" | agent unlock >/dev/null 2>&1 || true
    fi
    agent status --format json
}

# Steps of `peer node add`

# Prints the start options of an existing installation.
configured_options() {
    [ ! -e /etc/peer/peer.env ] || sed -n 's/^PEER_START="\{0,1\}\(.*[^"]\)"\{0,1\}$/\1/p' /etc/peer/peer.env | tail -n 1
}

check_new_node() {
    [ -S /var/run/docker.sock ] || fail "Docker Engine is not running: /var/run/docker.sock does not exist"
    if command -v docker >/dev/null; then
        timeout 30 docker -H unix:///var/run/docker.sock version >/dev/null || fail "Docker Engine does not respond"
    fi
    if systemctl --quiet is-active peer.service || { [ -e "$data/lock" ] && ! flock -n "$data/lock" true; }; then
        fail "an agent is running, but is not a cluster member: stop it first"
    fi
    case $(configured_options) in
        *--join* | *--token* | *--restore* | *--data-dir* | *--socket*)
            fail "remove --join, --token, --restore, --data-dir and --socket from /etc/peer/peer.env first"
            ;;
    esac
}

# Prints the result of `peer doctor` for this machine. The socket does not exist, so that an agent
# does not check its whole cluster. The command fails for that reason too.
diagnose() {
    binary=$(unit_binary)
    [ -x "$binary" ] || binary=$work/new-binary
    timeout 45 "$binary" -H "unix://$work/no-agent" doctor --data-dir "$data" --format json 2>/dev/null || true
}

install_agent() {
    if [ -e "$data" ] || [ -e /etc/peer ] || getent group peer >/dev/null; then purge=; else purge=--purge; fi
    # A host without the unit may still have a binary, which the installer replaces.
    [ ! -e /usr/local/bin/peer ] || cp -a /usr/local/bin/peer "$work/previous-client"
    echo "$purge" >"$work/installed"
    run_installer
}

# Starts the agent with the token $1, which may be empty, and the options $2. They apply only to
# this start, because the agent saves what it needs.
start_node() {
    options="$(configured_options) --standby=false $2"
    if [ -n "$1" ]; then
        printf '%s\n' "$1" >"$work/token"
        options="$options --token-file $work/token"
    fi
    [ ! -e "$data" ] || cp -a "$data" "$work/previous-data"
    touch "$work/started"
    rm -f "$data/left-cluster"
    mkdir -p "${drop_in%/*}"
    (umask 077 && printf 'PEER_START=%s\n' "$options" >"$start_options")
    printf '[Service]\nEnvironmentFile=%s\n' "$start_options" >"$drop_in"
    systemctl daemon-reload
    restart_agent
}

remove_drop_in() {
    rm -f "$drop_in" "$start_options"
    rmdir "${drop_in%/*}" 2>/dev/null || true
    systemctl daemon-reload
}

commit_node() {
    remove_drop_in
    systemctl --quiet enable peer.service
    rm -f "$work/started" "$work/installed"
}

undo_start() {
    # Leaving also removes the node's networks and firewall rules. The agent may still be starting.
    for _ in $(seq 20); do
        if [ "$(unit MainPID)" = 0 ] || agent status >/dev/null 2>&1; then break; fi
        sleep 0.5
    done
    agent leave --force >/dev/null 2>&1 || true
    systemctl stop peer.service
    # If the agent could not leave, its network daemon cleans up and exits once its socket is gone.
    rm -f "$data/network.sock"
    for _ in $(seq 20); do
        grep -q '@peer-router$' /proc/net/unix || break
        sleep 0.5
    done
    systemctl reset-failed peer.service 2>/dev/null || true
    remove_drop_in
    # The directory itself may be a mount point.
    [ ! -e "$data" ] || find "$data/" -mindepth 1 -delete
    if [ -e "$work/previous-data" ]; then cp -a "$work/previous-data/." "$data"; else rm -rf "$data"; fi
}

# Steps of `peer cluster upgrade`

# Prints "current" if the agent already runs the staged binary, and its upgrade was completed.
compare() {
    pid=$(unit MainPID)
    [ "$pid" != 0 ] || fail "the agent does not run as the systemd unit peer.service"
    [ ! -e "$unfinished" ] || return 0
    if cmp -s "$work/new-binary" "/proc/$pid/exe" && cmp -s "$work/new-binary" "$(unit_binary)"; then echo current; fi
}

# Replaces the unit's binary with $1 in one atomic step.
replace_binary() {
    binary=$(unit_binary)
    if ! { install -m 755 "$1" "$binary.new" && sync "$binary.new"; }; then
        rm -f "$binary.new"
        return 1
    fi
    mv "$binary.new" "$binary"
}

# Changes nothing but the binary, so that the previous one is all that `undo` needs.
try_new_binary() {
    cp "/proc/$(unit MainPID)/exe" "$work/previous-binary"
    touch "$work/replaced"
    sync "$work"
    replace_binary "$work/new-binary"
    restart_agent
}

# Installs the rest of the release: the unit, the man pages and the package's records.
commit_upgrade() {
    run_installer
    # The marker must not disappear before the installed files are on the disk.
    sync --file-system "$(unit_binary)"
    rm -f "$work/replaced" "$unfinished"
}

undo_upgrade() {
    cmp -s "$work/previous-binary" "$(unit_binary)" || replace_binary "$work/previous-binary"
    restart_agent
    deadline=$(($(date +%s) + 60))
    until reason=$(probe 2>&1); do
        [ "$(date +%s)" -lt "$deadline" ] || fail "the previous binary was restored, but its agent does not respond: $reason"
        sleep 0.5
    done
}

# Steps of `peer cluster reboot`

boot_id() { cat /proc/sys/kernel/random/boot_id; }

check_can_reboot() {
    [ "$(unit MainPID)" != 0 ] || fail "the agent does not run as the systemd unit peer.service"
    systemctl --quiet is-enabled peer.service ||
        fail "the agent would not start after a reboot: run systemctl enable peer"
    ! systemctl --quiet is-active peer-reboot-command.service ||
        fail "the command of an earlier peer cluster reboot is still running: wait until it ends"
}

# Starts the uploaded command as a unit, so that a lost connection does not interrupt an installation.
start_command() {
    : >"$work/output"
    printf 'sh %s/command >%s/output 2>&1\necho $? >%s/status\n' "$work" "$work" "$work" >"$work/run"
    systemd-run --quiet --collect --unit peer-reboot-command --uid 0 --property KillMode=process sh "$work/run"
}

# Prints the command's exit status or "running", and then up to 200 lines of its output, from the line
# $1 on. Each has a prefix, so that empty ones count.
command_output() {
    if systemctl --quiet is-active peer-reboot-command.service; then
        echo running
        complete=$(wc -l <"$work/output")
    else
        cat "$work/status" 2>/dev/null || echo unknown
        complete=$(($(wc -l <"$work/output") + 1))
    fi

    last=$(($1 + 199 < complete ? $1 + 199 : complete))
    [ "$1" -gt "$last" ] || sed -n "$1,${last}s/^/|/p" "$work/output" | cut -b -1000
}

# Reboots after the reply. The secret $1 lets the CLI recognize the host while its agent is locked.
start_reboot() {
    (umask 077 && printf '%s\n' "$1" >"$reboot_secret")
    sync "$reboot_secret"
    systemd-run --quiet --collect --on-active=2 --timer-property AccuracySec=100ms systemctl reboot
}

# Prints that secret and deletes it.
take_reboot_secret() {
    cat "$reboot_secret"
    rm "$reboot_secret"
}

# Lets `probe` watch the agent that systemd has started. Prints nothing until it has.
adopt_agent() {
    date +%s >"$work/start-time"
    unit MainPID >"$work/pid"
    [ "$(cat "$work/pid")" = 0 ] || echo started
}

# Makes this host finish the reboot of the cluster after its own, which ends the CLI that runs on it.
finish_after_boot() {
    cat >/etc/systemd/system/peer-reboot-finish.service <<END
[Unit]
Description=Finish peer cluster reboot
After=peer.service

[Service]
Type=exec
ExecStart=$(unit_binary) -H unix:///run/peer/peer.sock cluster reboot --finish
ExecStopPost=systemctl disable peer-reboot-finish.service
ExecStopPost=rm -f /etc/systemd/system/peer-reboot-finish.service $reboot_secret

[Install]
WantedBy=multi-user.target
END
    systemctl --quiet enable peer-reboot-finish.service
}

undo() {
    if [ -e "$work/replaced" ]; then
        undo_upgrade
        echo "restored the previous binary"
    fi
    if [ -e "$work/started" ]; then
        undo_start
        echo "removed the node's data"
    fi
    if [ -e "$work/installed" ]; then
        # shellcheck disable=SC2046 # The file is empty or holds one option.
        sh "$work/install.sh" --uninstall $(cat "$work/installed") >/dev/null
        [ ! -e "$work/previous-client" ] || mv "$work/previous-client" /usr/local/bin/peer
        echo "uninstalled peer"
    fi
}

[ -d /run/systemd/system ] || fail "systemd is not running"
exec 9>/run/peer-install.lock
flock --wait 10 9 || fail "another peer node add, cluster upgrade or cluster reboot is using this host"
# Only a power loss or a killed script leaves this marker.
[ ! -e "$work/replaced" ] || touch "$unfinished"
rm -rf "$work"
mkdir -m 700 "$work" || fail "cannot create $work"
trap 'step undo; rm -rf "$work"' EXIT
# Ends the output of the shell's startup files.
step true
while read -r request; do eval "$request"; done
