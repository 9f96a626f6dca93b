# shellcheck shell=bash
# Warns before a build that the machine's memory cannot hold.

# The peak of scripts/quickstart and scripts/package, which is that of one compiler process.
# shellcheck disable=SC2034
PACKAGE_BUILD_MIB=5450
# shellcheck disable=SC2034
[ "${CAIRN_PROFILE:-}" != dist ] || PACKAGE_BUILD_MIB=8400
# The peak of scripts/test, which compiles the library and its unit tests at the same time.
# shellcheck disable=SC2034
TEST_BUILD_MIB=11000
# The peak of the larger of those two.
# shellcheck disable=SC2034
SERIAL_TEST_BUILD_MIB=6000

# Prints the free memory and swap in MiB, or the limit of this process's cgroups if that is lower.
usable_memory_mib() {
    local usable group file limit
    local limit_files=(/sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes)
    usable=$(awk '/^(MemAvailable|SwapFree):/ { sum += $2 } END { print int(sum / 1024) }' /proc/meminfo)

    group=$(sed -n 's/^0:://p' /proc/self/cgroup)
    while [ -n "$group" ]; do
        limit_files+=("/sys/fs/cgroup$group/memory.max")
        group=${group%/*}
    done

    for file in "${limit_files[@]}"; do
        [ -r "$file" ] || continue
        limit=$(<"$file")
        if [ "$limit" != max ] && [ $((limit >> 20)) -lt "$usable" ]; then
            usable=$((limit >> 20))
        fi
    done
    echo "$usable"
}

# warn_if_memory_is_short MIB [HINT]
warn_if_memory_is_short() {
    local usable
    usable=$(usable_memory_mib)
    [ "$usable" -lt "$1" ] || return 0
    echo "warning: a full build needs about $1 MiB of memory, but only $usable MiB are available, so the compiler may be killed" >&2
    echo "hint: close other programs, add swap, or ${2:-run scripts/package on a larger machine and install its result}" >&2
}
