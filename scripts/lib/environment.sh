# shellcheck shell=bash
# The build settings that scripts/test, scripts/setup and scripts/soak share. They source this from
# the repository's root.

# retry COMMAND...: repeats a failed download, but only in CI.
retry() {
    local pause
    for pause in 5 20 60; do
        "$@" && return 0
        [ "${CI:-}" = true ] || return 1
        echo "failed: $*; retrying in $pause s" >&2
        sleep "$pause"
    done
    "$@"
}

# isolated COMMAND...: runs it in the namespaces of scripts/lib/namespace. Where those cannot be
# created, the command runs as it is, and the tests that need them are reported as not run.
isolated() {
    local enter=(unshare --net --mount --propagation slave scripts/lib/namespace "$target")
    if [ "$(id -u)" != 0 ]; then
        enter=(sudo -n -E env "PATH=$PATH:/usr/sbin" "${enter[@]}" setpriv --reuid="$(id -u)" --regid="$(id -g)" --init-groups env "HOME=$HOME")
    fi

    if "${enter[@]}" true 2>/dev/null; then
        "${enter[@]}" "$@"
    else
        echo 'cannot create network and mount namespaces; running without them' >&2
        "$@"
    fi
}

# rustup's directory is missing from the PATH under sudo and cron.
command -v cargo >/dev/null || PATH=$PATH:${CARGO_HOME:-${HOME:-}/.cargo}/bin
if ! command -v cargo >/dev/null; then
    echo 'cargo is missing: install Rust 1.95 or newer (https://rustup.rs), then run this again' >&2
    exit 1
fi

target=$(realpath -ms "${CARGO_TARGET_DIR:-target}")
# CI builds once, and its instruction counts must not depend on earlier builds.
[ "${CI:-}" != true ] || export CARGO_INCREMENTAL=0
# The alarms of the tests must not reach a developer's desktop.
export DBUS_SESSION_BUS_ADDRESS=disabled:
