#!/bin/sh
# The installation steps of the .deb, the .rpm and the archive. Each of their scripts starts with this file.
set -e
umask 022

home=/opt/lictor

after_install() {
    create_user
    [ -d $home/snapshots ] || create_settings
    take_snapshot
    reload_units
    upgrade_dns_forwarding
    # Proxies carry traffic, so they keep running until they are reloaded.
    for unit in agent backup; do
        control_units try-restart lictor-$unit.service ||
            echo "lictor: the $unit failed to restart; see journalctl -u lictor-$unit" >&2
    done
    delete_unused_snapshots
}

before_removal() {
    $home/bin/lictor setup dns -remove >/dev/null || true
    control_units stop 'lictor-*' || true
    rm -rf $home/snapshots /run/lictor-credentials /run/lictor-processes
}

# 0.6.0 made the agent systemd-resolved's global server, which also gets ordinary names.
upgrade_dns_forwarding() {
    [ -d /run/systemd/system ] && [ -e /etc/systemd/resolved.conf.d/lictor.conf ] || return 0
    $home/bin/lictor setup dns -upgrade ||
        echo "lictor: ordinary DNS names still go to the agent; fix the error above, and run lictor setup dns" >&2
}

# Includes every instance of the templates.
disable_units() {
    [ ! -d /etc/systemd/system ] || find /etc/systemd/system -type l -lname '*/lib/systemd/system/lictor-*' -delete
}

create_user() {
    getent group lictor >/dev/null || groupadd --system lictor
    getent passwd lictor >/dev/null ||
        useradd --system --gid lictor --home-dir /var/lib/lictor --no-create-home --shell /usr/sbin/nologin lictor
    install -d -m 700 -o lictor -g lictor /var/lib/lictor
}

# These files belong to the host and not to the package, so no upgrade has to ask which version to keep.
create_settings() {
    [ -e /etc/default/lictor ] || install -D -m 644 /usr/share/lictor/default /etc/default/lictor
    [ -e /etc/logrotate.d/lictor ] || install -D -m 644 /usr/share/lictor/logrotate /etc/logrotate.d/lictor
}

# New processes run from this snapshot; see sitecustomize.py.
take_snapshot() {
    mkdir -p $home/snapshots
    snapshot=$(mktemp -d $home/snapshots/code-XXXXXXXX)
    chmod 755 "$snapshot"
    cp -al $home/lib $home/libexec $home/pyvenv.cfg $home/COMPONENTS.md "$snapshot"
    ln -sfn "$snapshot" $home/snapshots/next
    mv -T $home/snapshots/next $home/snapshots/current
}

delete_unused_snapshots() {
    for old in $home/snapshots/code-*; do
        [ "$old" -ef $home/snapshots/current ] || flock -n "$old" rm -rf "$old" || true
    done
}

reload_units() {
    [ ! -d /run/systemd/system ] || systemctl daemon-reload || true
}

control_units() {
    [ -d /run/systemd/system ] || return 0
    if command -v deb-systemd-invoke >/dev/null; then
        deb-systemd-invoke "$@"  # obeys policy-rc.d
    else
        systemctl "$@"
    fi
}

