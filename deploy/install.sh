#!/bin/sh
# Installs, upgrades or removes peer. Run it with --help for the usage.
#
# Nothing is changed until the file has passed its checksum and its binary has run on this machine.
# An agent that was not running is never started, because a first start creates a cluster.
# shellcheck disable=SC2015 # In `A && B || fail`, either failure must end the script.
set -eu
umask 022
PATH=$PATH:/usr/sbin:/sbin

usage() {
    cat <<'END'
Install, upgrade or remove peer

Usage: sh install.sh [FILE | DIRECTORY | BASE_URL]
       sh install.sh --binary FILE --sha256 HEX
       sh install.sh --uninstall [--purge [--force]]

FILE is a release's .tar.gz or .deb. It is verified against the SHA256SUMS beside it. From a
directory or a base URL, the script takes the tarball for this machine, or the .deb if that package
is already installed. The default is the directory of this script.

Options:
  --binary FILE   Install a bare binary, and the peer.service beside this script
  --sha256 HEX    The checksum of that binary
  --uninstall     Stop the agent and remove the program. Data and containers are kept
  --purge         Also delete the agent's data, /etc/peer and the group peer
  --force         Purge even if this node has not left its cluster

Environment:
  PEER_NO_RESTART=1   Do not restart a running agent
  DESTDIR=DIR         Only write the files, below DIR

Examples:
  sudo sh install.sh
  sudo sh install.sh peer_1.0.0-rc.2_amd64.deb
  sudo sh install.sh --uninstall
END
}

root=${DESTDIR:-}
binary=$root/usr/local/bin/peer
# A link to the binary, on systems whose sudo does not search /usr/local/bin.
sudo_link=$root/usr/bin/peer
unit=$root/etc/systemd/system/peer.service
share=$root/usr/local/share

# Usage: fail MESSAGE HINT
fail() {
    printf 'error: %s\n%s\n' "$1" "$2" >&2
    exit 1
}

usage_error() {
    printf 'error: %s\nfor the usage, run: sh install.sh --help\n' "$1" >&2
    exit 2
}

has() { command -v "$1" >/dev/null 2>&1; }

has_systemd() { [ -z "$root" ] && [ -d /run/systemd/system ]; }

# Prints the state of the Debian package, such as "installed" or "config-files".
package_state() {
    # shellcheck disable=SC2016 # dpkg-query expands the field.
    [ -n "$root" ] || dpkg-query -W -f '${db:Status-Status}' peer 2>/dev/null || true
}

has_package() {
    case $(package_state) in '' | not-installed | config-files) return 1 ;; esac
}

# Usage: fetch DIRECTORY|BASE_URL NAME. Copies a release file into the work directory.
fetch() {
    case $1 in
        http://* | https://*)
            echo "Downloading $1/$2"
            if has curl; then
                curl -fsSL --connect-timeout 20 --speed-limit 1 --speed-time 60 --proto-redir '=https' \
                    -o "$work/$2" "$1/$2"
            else
                wget -nv --timeout 60 --tries 1 -O "$work/$2" "$1/$2"
            fi || fail "cannot download $1/$2" "check the address, and that curl or wget is installed"
            ;;
        *)
            [ -f "$1/$2" ] || fail "cannot find $1/$2" "put the release file and its SHA256SUMS in one directory"
            cp "$1/$2" "$work/$2"
            ;;
    esac
}

# Usage: verify FILE HEX NAME
verify() {
    actual=$(sha256sum <"$1" | cut -d' ' -f1)
    [ "$actual" = "$2" ] || fail "$3 is corrupt or incomplete: its checksum is $actual instead of $2" \
        "nothing was changed; get the file again"
}

# Sets $name to the one file in SHA256SUMS that suits this machine.
select_file() {
    case $(uname -m) in
        x86_64) arch=amd64 ;;
        aarch64 | arm64) arch=arm64 ;;
        *) fail "there is no release for $(uname -m)" "build peer from source, and install it with --binary" ;;
    esac
    if has_package; then suffix=_$arch.deb; else suffix=-linux-$arch.tar.gz; fi
    name=$(awk -v pattern="^peer[-_][-+.0-9A-Za-z]*$suffix\$" '$2 ~ pattern { print $2 }' "$work/SHA256SUMS")
    [ "$(echo "$name" | wc -w)" -eq 1 ] ||
        fail "$1/SHA256SUMS does not list exactly one file peer*$suffix" "pass the file that you want to install"
}

# Usage: get_release FILE|DIRECTORY|BASE_URL. Leaves the verified file at $work/$name.
get_release() {
    case $1 in
        *.tar.gz | *.deb) base=$(dirname "$1") name=$(basename "$1") ;;
        http://* | https://*) base=${1%/} name= ;;
        *)
            [ -d "$1" ] || fail "$1 is not a .tar.gz, a .deb, a directory or a URL" "for the usage, run: sh install.sh --help"
            base=${1%/} name=
            ;;
    esac
    fetch "$base" SHA256SUMS
    [ -n "$name" ] || select_file "$base"
    fetch "$base" "$name"
    expected=$(awk -v name="$name" '$2 == name { print $1; exit }' "$work/SHA256SUMS")
    [ -n "$expected" ] || fail "$base/SHA256SUMS does not list $name" "use the SHA256SUMS of the same release"
    verify "$work/$name" "$expected" "$base/$name"
}

# Usage: stage SOURCE DESTINATION MODE. Copies a file next to its destination, unless the two are
# identical. `commit` then only renames files, so a full disk cannot leave a partial installation.
stage() {
    ! cmp -s "$1" "$2" || return 0
    echo "$2" >>"$work/staged"
    install -D -m "$3" "$1" "$2.peer-new" || fail "cannot write $2" "the installed files were not changed"
}

commit() {
    sync "$binary.peer-new" 2>/dev/null || true
    while read -r file; do mv -f "$file.peer-new" "$file"; done <"$work/staged"
}

clean_up() {
    while read -r file; do rm -f "$file.peer-new"; done <"$work/staged"
    rm -rf "$work"
}

# Usage: check_binary FILE. Sets $version.
check_binary() {
    version=$("$1" --version 2>&1) && [ "${version%% *}" = peer ] && return
    fail "the new binary does not run on this machine: $version" \
        "nothing was changed; peer needs Linux with glibc 2.34 or newer, and a file for $(uname -m)"
}

# Succeeds if sudo replaces the PATH with one that lacks the binary's directory, as on RHEL.
sudo_misses_binary() {
    cat "$root/usr/etc/sudoers" "$root/etc/sudoers" "$root"/etc/sudoers.d/* 2>/dev/null |
        grep -E '^[[:space:]]*Defaults.*secure_path[[:space:]]*=' | grep -qv /usr/local/bin
}

has_sudo_link() { [ "$(readlink "$sudo_link")" = /usr/local/bin/peer ]; }

link_for_sudo() {
    sudo_misses_binary && ! has_sudo_link || return 0
    mkdir -p "${sudo_link%/*}"
    ln -s /usr/local/bin/peer "$sudo_link" 2>/dev/null ||
        echo "warning: cannot create $sudo_link, so use the full path: sudo /usr/local/bin/peer" >&2
}

# Usage: install_files BINARY DIRECTORY. The directory may contain peer.service and doc/.
install_files() {
    ! has_package || fail "peer is installed as a Debian package" \
        "install the new .deb instead, or first run: sh install.sh --uninstall"
    [ -f "$2/peer.service" ] || [ -f "$unit" ] ||
        fail "cannot find peer.service" "copy it from the release's tarball into the directory of this script"
    # The binary runs from its destination, because the temporary directory may be mounted noexec.
    stage "$1" "$binary" 755
    program=$binary
    [ ! -s "$work/staged" ] || program=$binary.peer-new
    check_binary "$program"

    mkdir -p "$work/share/bash-completion/completions" "$work/share/zsh/site-functions" \
        "$work/share/fish/vendor_completions.d" "$work/share/doc"
    "$program" completions bash >"$work/share/bash-completion/completions/peer"
    "$program" completions zsh >"$work/share/zsh/site-functions/_peer"
    "$program" completions fish >"$work/share/fish/vendor_completions.d/peer.fish"
    "$program" man "$work/share/man/man1" >/dev/null
    [ ! -d "$2/doc" ] || cp -R "$2/doc" "$work/share/doc/peer"
    # A node that was installed over SSH has no other copy of the uninstaller.
    [ "${0##*/}" != install.sh ] || install -D "$0" "$work/share/doc/peer/install.sh"
    (cd "$work/share" && find . -type f) >"$work/files"
    while read -r file; do stage "$work/share/$file" "$share/${file#./}" 644; done <"$work/files"
    [ ! -f "$2/peer.service" ] || stage "$2/peer.service" "$unit" 644

    # An interruption must not separate the remaining steps.
    trap '' HUP INT TERM
    [ -n "$root" ] || getent group peer >/dev/null || groupadd --system peer
    mkdir -p "$root/etc/peer"
    # A member's data may have been deleted by hand since peer was removed.
    [ -e "$unit" ] || is_member || disable_unit
    commit
    link_for_sudo
    if [ -s "$work/staged" ]; then echo "Installed $version."; else echo "$version is already installed."; fi
    has_systemd || return 0
    systemctl daemon-reload
    pid=$(systemctl show --property MainPID --value peer.service)
    [ "$pid" != 0 ] && [ "${PEER_NO_RESTART:-}" != 1 ] || return 0
    if grep -qxF "$unit" "$work/staged" || ! cmp -s "/proc/$pid/exe" "$binary"; then
        systemctl try-restart peer.service || fail "the agent did not restart" "read its log: journalctl -u peer"
        echo "Restarted the agent. Check it with: peer status"
    fi
}

# Usage: install_package FILE
install_package() {
    [ -z "$root" ] && has dpkg || fail "cannot install a .deb without dpkg, or with DESTDIR" "install the .tar.gz instead"
    [ ! -e "$binary" ] || fail "$binary would hide the package's binary" \
        "install the .tar.gz instead, or first run: sh install.sh --uninstall"
    dpkg-deb -x "$1" "$work/package" || fail "cannot unpack $name" "nothing was changed; get the file again"
    stage "$work/package/usr/bin/peer" /usr/bin/peer 755
    if [ -s "$work/staged" ]; then
        check_binary /usr/bin/peer.peer-new
    else
        check_binary /usr/bin/peer
        if [ "$(package_state)" = installed ] &&
            [ "$(dpkg-deb --info "$1" md5sums)" = "$(dpkg-query --control-show peer md5sums)" ]; then
            echo "$version is already installed."
            return
        fi
    fi
    trap '' HUP INT TERM
    dpkg --install "$1" || fail "dpkg cannot install $name" "fix the problem that dpkg reports, and run this command again"
    echo "Installed $version."
}

print_restic_advice() {
    case $(restic version 2>/dev/null) in
        "" | "restic 0."?.* | "restic 0.1"[0-6].* | "restic 0.17.0"*)
            echo "Backups need restic 0.17.1 or later. If your distribution's package is older, put the"
            echo "program from https://github.com/restic/restic/releases into /usr/local/bin."
            ;;
    esac
}

print_next_steps() {
    [ -z "$root" ] || return 0
    if ! has_systemd; then
        echo "systemd is not running. To run an agent on this machine: peer start"
    elif systemctl is-active --quiet peer.service; then
        return 0
    elif is_member; then
        echo "This node is a member of a cluster. To start its agent: systemctl enable --now peer"
    else
        echo "To check this machine:          peer doctor"
        echo "To create a cluster on it:      systemctl enable --now peer"
        echo "To create a cluster over SSH:   peer node add --init USER@HOST..."
    fi
}

# BEGIN REMOVAL FUNCTIONS. scripts/release copies them into the package's scripts.

# Prints the unit and its overrides. It reads the files, because systemd no longer has the unit when
# a purge follows a removal.
unit_text() {
    for file in "$root/etc/systemd/system/peer.service" "$root"/etc/systemd/system/peer.service.d/*.conf \
        "$root"/run/systemd/system/peer.service.d/*.conf; do
        [ ! -f "$file" ] || awk 1 "$file"
    done
}

# Prints the files from which the unit takes its variables.
environment_text() {
    { echo /etc/peer/peer.env && unit_text | sed -n 's/^ *EnvironmentFile *= *-\{0,1\}//p'; } |
        while read -r file; do [ ! -f "$root$file" ] || awk 1 "$root$file"; done
}

# Prints each directory that a --data-dir in the unit's configuration names. No name has a space.
configured_directories() {
    { unit_text && environment_text; } | sed '/^[[:space:]]*[#;]/d' | tr "\\\\\"'=" ' ' |
        awk '{ for (i = 1; i <= NF; i++) { if (is_value) print $i; is_value = ($i == "--data-dir") } }' |
        sed 's|^/*|/|; s|\(.\)/*$|\1|' | sort -u
}

# Prints each directory that may hold the agent's data. The default always counts, because the
# options may have changed since the last start.
data_directories() { { echo /var/lib/peer && configured_directories; } | sort -u; }

is_member() {
    for directory in $(data_directories); do
        [ ! -e "$root$directory/identity.json" ] || return 0
    done
    return 1
}

# Stops the unit from starting at boot. A member keeps this link when peer is removed, so that it
# starts again after a new installation. On any other machine, that start could create a cluster.
disable_unit() { rm -f "$root/etc/systemd/system/multi-user.target.wants/peer.service"; }

# Usage: delete_agent_files DIRECTORY. Deletes only the files that an agent creates, and only if an
# agent has used the directory. An operator has chosen it, so it may hold other files too.
delete_agent_files() {
    [ -f "$1/lock" ] || return 0
    [ -f "$1/settings.json" ] || [ -f "$1/identity.json" ] || [ -f "$1/left-cluster" ] || return 0

    # The files that identify the directory come last, so that an interrupted purge can be repeated.
    rm -rf "$1/resolv-conf" "$1/crashes"
    for file in node-keys state.redb first.bin restored-from addr member.json forgetting reserve \
        dashboard-addr dashboard-key downloaded-images.json volumes.json engine-rules \
        network.sock ports.sock watchdog.sock identity.json left-cluster settings.json lock; do
        rm -f "$1/$file" "$1/$file.new"
    done
}

# Deletes the agent's data and options. Sets $kept, with a warning, if data may remain.
purge_data() {
    disable_unit

    kept=
    default=$(realpath -m "$root/var/lib")/peer
    for directory in $(data_directories); do
        path=$(realpath -m "$root$directory")
        case $path in
            "$default" | "$default"/*) continue ;;
            # A symbolic link must not lead the deletion out of DESTDIR.
            "${root:+$(realpath -m "$root")}"/*) delete_agent_files "$path" ;;
        esac

        if [ ! -d "$path" ]; then
            echo "warning: cannot find the data directory $path, so nothing was deleted there" >&2
            kept=1
        elif [ -n "$(find "$path" -mindepth 1 -maxdepth 1 ! -name lost+found)" ]; then
            echo "warning: $path still has files that are not clearly peer's; check them, and delete them by hand" >&2
            kept=1
        fi
    done

    # The default directory may be a mount point, which can only be emptied.
    rm -rf "$default" || [ -z "$(ls -A "$default")" ]
    rm -rf "$root/etc/peer" "$root/run/peer" "$root/run/peer-files-0"
}

# Removes what outlives a stopped agent: the network daemon and the rules for published ports.
remove_networking() {
    # The daemon removes its devices and rules, and exits, within 4 s after its socket is deleted.
    for directory in $(data_directories); do
        [ -S "$directory/network.sock" ] || continue
        rm -f "$directory/network.sock"
        for _ in $(seq 75); do
            grep -q '@peer-router$' /proc/net/unix || break
            sleep 0.2
        done
    done
    if grep -qs '@peer-router$' /proc/net/unix; then
        echo "warning: a network daemon (peer net) is still running, so its rules were kept" >&2
        echo "stop its agent, and delete network.sock in that agent's data directory" >&2
        return 0
    fi
    nft delete table ip peer 2>/dev/null || true
    rules=$(iptables -w 5 -S 2>/dev/null | sed -n '/--comment "peer mesh"/s/^-A/-D/p')
    [ -z "$rules" ] || printf '*filter\n%s\nCOMMIT\n' "$rules" | iptables-restore -w 5 --noflush || true
    if [ -n "$(timeout 10 docker ps --all --quiet --filter label=peer.task 2>/dev/null)" ]; then
        echo "The containers of peer's tasks were kept, and have lost the cluster network. To remove them:"
        echo "  docker ps -aq --filter label=peer.task | xargs docker rm -f"
        echo "  docker network prune --filter label=peer.network"
    fi
}

# END REMOVAL FUNCTIONS

check_no_other_agent() {
    if has_systemd && systemctl is-active --quiet peer.service; then return; fi
    for directory in $(data_directories); do
        [ ! -f "$root$directory/lock" ] || flock -n "$root$directory/lock" true ||
            fail "an agent is running outside the systemd unit" "nothing was changed; stop that agent first"
    done
}

check_node_has_left() {
    ! is_member || fail "this node is still a member of a cluster, which could lose its quorum" \
        "nothing was changed; run peer leave first, or add --force and then run peer node rm on another node"

    # The identity may be on a disk that is not mounted.
    for directory in $(configured_directories) $([ ! -L "$root/var/lib/peer" ] || echo /var/lib/peer); do
        [ -d "$root$directory" ] ||
            fail "cannot find the data directory $directory, so this node may still be a member of a cluster" \
                "nothing was changed; mount its disk, or add --force"
    done
}

uninstall() {
    check_no_other_agent
    [ -z "$purge" ] || [ -n "$force" ] || check_node_has_left
    directories=$(data_directories | paste -sd ' ')

    trap '' HUP INT TERM
    if has_package; then
        dpkg --remove peer || fail "dpkg cannot remove peer" "fix the problem that dpkg reports, and run this command again"
    fi
    if has_systemd && [ -f "$unit" ]; then
        systemctl stop peer.service || fail "cannot stop the agent" "check: systemctl status peer"
        systemctl reset-failed peer.service 2>/dev/null || true
    fi
    [ -n "$root" ] || [ ! -e "$binary" ] || remove_networking

    # The unit may name the data directory, so it is deleted afterwards.
    member=
    if is_member; then member=1; else disable_unit; fi
    [ -z "$purge" ] || purge_data
    ! has_sudo_link || rm "$sudo_link"
    rm -rf "$unit" "$share/doc/peer" "$share/man/man1/peer.1" "$share"/man/man1/peer-*.1 \
        "$share/bash-completion/completions/peer" "$share/zsh/site-functions/_peer" \
        "$share/fish/vendor_completions.d/peer.fish" "$binary"
    # Other programs may have files in these directories. The system itself provides share/man.
    for directory in doc man/man1 bash-completion/completions bash-completion zsh/site-functions zsh \
        fish/vendor_completions.d fish; do
        rmdir "$share/$directory" 2>/dev/null || true
    done
    ! has_systemd || systemctl daemon-reload
    if [ -z "$purge" ]; then
        echo "Removed peer. Its options in /etc/peer and its data were kept: $directories"
        echo "To delete them, run the install.sh of any release with --uninstall --purge."
        [ -z "$member" ] || echo "warning: this node has not left its cluster, which now counts it as down" >&2
        return
    fi
    [ "$(package_state)" != config-files ] || dpkg --purge peer
    [ -n "$root" ] || flock -n /run/peer-install.lock rm /run/peer-install.lock || true
    [ -n "$root" ] || ! getent group peer >/dev/null || groupdel peer
    [ -z "$kept" ] || fail "removed peer, but some of its data may remain" "check the directories in the warnings above"
    echo "Removed peer and its data. Volumes and images were kept."
}

main() {
    source='' bare_binary='' checksum='' remove='' purge='' force=''
    while [ $# != 0 ]; do
        case $1 in
            --binary | --sha256)
                [ $# -ge 2 ] || usage_error "$1 needs a value"
                if [ "$1" = --binary ]; then bare_binary=$2; else checksum=$2; fi
                shift
                ;;
            --uninstall) remove=1 ;;
            --purge) purge=1 ;;
            --force) force=1 ;;
            -h | --help) usage && exit ;;
            -*) usage_error "unknown option $1" ;;
            *)
                [ -z "$source" ] || usage_error "expected one file, directory or URL"
                source=$1
                ;;
        esac
        shift
    done
    [ -z "$purge" ] || [ -n "$remove" ] || usage_error "--purge needs --uninstall"
    [ -z "$force" ] || [ -n "$purge" ] || usage_error "--force needs --purge"
    [ "${bare_binary:+1}" = "${checksum:+1}" ] || usage_error "--binary and --sha256 need each other"
    case ${source:+1}${bare_binary:+1}$remove in 11*) usage_error "pass only one of a release, --binary and --uninstall" ;; esac
    [ "$(uname -s)" = Linux ] || fail "this script supports only Linux" "on other systems, build peer from source"
    [ -n "$root" ] || [ "$(id -u)" = 0 ] || fail "this script must run as root" "run it again with sudo"

    if [ -n "$remove" ]; then
        uninstall
        return
    fi
    work=$(mktemp -d)
    : >"$work/staged"
    trap clean_up EXIT
    trap 'fail "interrupted" "nothing was changed"' HUP INT TERM
    if [ -n "$bare_binary" ]; then
        [ -f "$bare_binary" ] || fail "cannot find $bare_binary" "check the path after --binary"
        cp "$bare_binary" "$work/peer"
        verify "$work/peer" "$checksum" "$bare_binary"
        [ ! -f "$(dirname "$0")/peer.service" ] || cp "$(dirname "$0")/peer.service" "$work"
        install_files "$work/peer" "$work"
    else
        get_release "${source:-$(dirname "$0")}"
        case $name in
            *.deb) install_package "$work/$name" ;;
            *)
                mkdir "$work/release"
                tar -xzf "$work/$name" -C "$work/release" --strip-components 1 --no-same-owner &&
                    [ -f "$work/release/peer" ] || fail "cannot unpack $name" "nothing was changed; check the file and the free space"
                install_files "$work/release/peer" "$work/release"
                ;;
        esac
    fi
    print_restic_advice
    print_next_steps
}

# A truncated copy of this script does nothing, because the braces must be complete.
{ main "$@"; }
