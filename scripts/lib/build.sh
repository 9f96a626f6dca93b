# shellcheck shell=bash
# The build that scripts/quickstart and scripts/package share.

# build_cairn: builds the binary with the profile in CAIRN_PROFILE, and prints its path.
build_cairn() {
    local profile=${CAIRN_PROFILE:-quickstart}
    local options=(--profile "$profile")
    local folder=${profile/#dev/debug}

    # Cargo shares compiled dependencies only within one folder, and gives each custom profile its
    # own. The profile `test` builds in the folder of the tests, so it takes the settings instead.
    if [ "$profile" = quickstart ]; then
        options=(--profile test --config 'profile.test.inherits="quickstart"')
        folder=debug
    fi

    cargo build --locked "${options[@]}" --bin cairn >&2 || return
    echo "${CARGO_TARGET_DIR:-target}/$folder/cairn"
}
