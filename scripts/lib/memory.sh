# shellcheck shell=bash
# Fits a build into the machine's memory.

# What one compiler process may need, for the largest crate.
JOB_MIB=2000
# The peak of link-time optimisation, which is one process.
[ "${CAIRN_PROFILE:-}" != dist ] || JOB_MIB=8400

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

# Runs no more compilers at once than the memory holds, and warns if it does not hold one.
fit_build_to_memory() {
    local usable jobs
    usable=$(usable_memory_mib)
    jobs=$((usable / JOB_MIB))

    if [ "$jobs" = 0 ]; then
        echo "warning: a full build needs about $JOB_MIB MiB of memory, but only $usable MiB are available, so the compiler may be killed" >&2
        echo 'hint: close other programs, add swap, or run scripts/package on a larger machine and install its result' >&2
        jobs=1
    fi

    if [ "$jobs" -lt "$(nproc)" ]; then
        export CARGO_BUILD_JOBS=${CARGO_BUILD_JOBS:-$jobs}
    fi
}
